// Driver runs conformance commands with the Go client. tests/integration/client/go_and_java uses the further commands
// and fields.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"io"
	"log"
	"os"
	"sort"
	"strconv"
	"strings"
	"time"

	pe "postingengine"
)

const scale = 2

type object = map[string]any

type transferFields struct {
	ID, Debit, Credit                      pe.ID
	Amount, Ledger, Reference, Description string
	Code                                   uint16
	Linked, Balances                       bool
	Flags                                  []string
	Metadata                               pe.Metadata
	EffectiveAt                            time.Time `json:"effective_at"`
	ExpiresAfterMs                         int64     `json:"expires_after_ms"`
}

type command struct {
	Op, Ledger, Amount, Reference, Cursor, Name, Text string
	CA, Cert, Key, Token                              string
	ID, Account, Debit, Leg, Hold                     pe.ID
	Sources                                           []pe.ID
	ExpectedTotal                                     string `json:"expected_total"`
	By, Kind                                          string
	Parts                                             []struct {
		Credit pe.ID
		Share  pe.Decimal
	}
	Destinations []struct {
		Credit pe.ID
		Cap    *pe.Decimal
	}
	Conditions []struct {
		Account   pe.ID
		AtLeast   *pe.Decimal `json:"at_least"`
		AtMost    *pe.Decimal `json:"at_most"`
		Available bool
	}
	Payment                                      json.RawMessage
	Payments                                     []json.RawMessage
	DryRun                                       bool `json:"dry_run"`
	Backwards                                    bool
	RemainderTo                                  *pe.ID     `json:"remainder_to"`
	RefundedBefore                               pe.Decimal `json:"refunded_before"`
	FindsAttempt                                 bool       `json:"finds_attempt"`
	OtherChains                                  []pe.ID    `json:"other_chains"`
	Servers                                      []string
	Transfer, Original                           transferFields
	Transfers                                    []transferFields
	Count                                        int
	Code                                         uint16
	Since, At                                    time.Time
	Refusals, Balances                           bool
	Description                                  *string
	Metadata                                     *pe.Metadata
	AmountMin                                    string `json:"amount_min"`
	TimeoutMs                                    int64  `json:"timeout_ms"`
	ExpiresAfterS                                int64  `json:"expires_after_s"`
	CancelAfterMs                                int64  `json:"cancel_after_ms"`
	NoOverdraft                                  bool   `json:"no_overdraft"`
	Frozen                                       *bool
	Closed, Redact, Overdrawn                    bool
	Statuses                                     []string
	DebitBlock                                   *string `json:"debit_block"`
	CreditBlock                                  *string `json:"credit_block"`
	BalanceMin                                   string  `json:"balance_min"`
	BalanceMax                                   string  `json:"balance_max"`
	OnlyRefusals                                 bool    `json:"only_refusals"`
	NewestFirst                                  bool    `json:"newest_first"`
	OmitZero                                     bool    `json:"omit_zero"`
	ByCode                                       bool    `json:"by_code"`
	Consistency, Subscription, Basis, Date, List string
	Period                                       string
	Chart                                        []pe.ChartCode
	Commands                                     []command
	Callers                                      int
	DayMax                                       string `json:"day_max"`
	DelayMs                                      int64  `json:"delay_ms"`
	FailFast                                     bool   `json:"fail_fast"`
	StrictOrder                                  bool   `json:"strict_order"`
	KeyedLegs                                    bool   `json:"keyed_legs"`
	Owner, Caller                                string
	Owners, Flags, Remove                        []string
	Set, Annotations                             pe.Metadata
	ExpectedVersion                              *uint32 `json:"expected_version"`
}

var (
	client          *pe.Client
	errEnoughEvents = errors.New("enough events")
	statuses        = map[string]pe.AccountStatus{
		"ACTIVE": pe.StatusActive, "FROZEN": pe.StatusFrozen, "CLOSED": pe.StatusClosed,
		"DEBITS_BLOCKED": pe.StatusDebitsBlocked, "CREDITS_BLOCKED": pe.StatusCreditsBlocked,
	}
	flagsByName = map[string]pe.TransferFlags{"FORCE": pe.Force, "OR_PREVENT": pe.OrPrevent, "UP_TO_AVAILABLE": pe.UpToAvailable, "LATE": pe.Late, "LIMIT_EXEMPT": pe.LimitExempt}
	eventKinds  = map[string]pe.Kind{
		"CREATE_ACCOUNT": pe.KindCreateAccount, "RELEASE": pe.KindRelease, "REVERSE": pe.KindReverse,
		"UPDATE_ACCOUNT": pe.KindUpdateAccount, "ADJUST": pe.KindAdjust, "ANNOTATE": pe.KindAnnotate, "REDACT": pe.KindRedact,
	}
)

func main() {
	commands, responses := json.NewDecoder(os.Stdin), json.NewEncoder(os.Stdout)
	for {
		var next command
		if err := commands.Decode(&next); err == io.EOF {
			return
		} else if err != nil {
			log.Fatal(err)
		}
		if err := responses.Encode(next.respond()); err != nil {
			log.Fatal(err)
		}
	}
}

type tokenKey struct{}

func (c command) respond() object {
	ctx := context.WithValue(context.Background(), tokenKey{}, c.Token)
	if c.TimeoutMs > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, time.Duration(c.TimeoutMs)*time.Millisecond)
		defer cancel()
	}
	response, err := c.run(ctx)
	if err != nil {
		return formatError(err)
	}
	return response
}

func (c command) run(ctx context.Context) (object, error) {
	if c.CancelAfterMs > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithCancel(ctx)
		time.AfterFunc(time.Duration(c.CancelAfterMs)*time.Millisecond, cancel)
	}
	switch c.Op {
	case "connect":
		return object{}, c.connect()
	case "close":
		return object{}, client.Close()
	case "together":
		return c.runTogether(), nil
	case "load":
		return c.load(ctx)
	case "book_settings":
		return formatBookSettings(client.BookSettings(ctx))
	case "set_chart":
		return formatBookSettings(client.SetChart(ctx, c.Chart))
	case "lock_period":
		return formatBookSettings(client.LockPeriod(ctx, c.Date))
	case "unlock_period":
		return formatBookSettings(client.UnlockPeriod(ctx, c.Date))
	case "statements":
		return c.statements(ctx)
	case "close_day":
		_, err := client.CloseDay(ctx, c.Date)
		return object{}, err
	case "parse_id":
		id, err := pe.ParseID(c.Text)
		return object{"id": id}, err
	case "id_for":
		id, err := pe.IDFor(c.ID, c.Text)
		return object{"id": id}, err
	case "new_ids":
		return object{"ids": convert(make([]int, c.Count), func(int) pe.ID { return pe.NewID() })}, nil
	case "new_ids_for":
		return object{"ids": convert(make([]int, c.Count), func(int) pe.ID { return client.NewIDFor(ctx, c.Account) })}, nil
	case "create_account":
		account := pe.Account{ID: c.ID, Name: c.Name, Ledger: c.Ledger, Metadata: c.metadata(), Owner: c.Owner}
		account.BalanceMax, account.DebitLimits.DayMax = parseLimit(c.BalanceMax), parseLimit(c.DayMax)
		if c.DebitBlock != nil {
			account.DebitBlock = *c.DebitBlock
		}
		if c.CreditBlock != nil {
			account.CreditBlock = *c.CreditBlock
		}
		if c.NoOverdraft {
			account.Flags = pe.DebitsMustNotExceedCredits
		}
		return formatCall(client.CreateAccount(ctx, account))
	case "update_account":
		state, err := client.GetAccount(ctx, c.Account)
		if err != nil {
			return nil, err
		}
		change := pe.AccountChange{
			ID: c.ID, Description: c.Description, Metadata: c.Metadata, Frozen: c.Frozen, Close: c.Closed, Redact: c.Redact,
			DebitBlock: c.DebitBlock, CreditBlock: c.CreditBlock, BalanceMax: parseLimit(c.BalanceMax),
			DebitLimits: pe.Limits{DayMax: parseLimit(c.DayMax)}, Owner: c.Owner,
		}
		if c.NoOverdraft {
			change.AddBalanceLimit = pe.DebitsMustNotExceedCredits
		}
		return formatCall(client.UpdateAccount(ctx, state, change))
	case "post":
		return formatCall(client.Post(ctx, c.Transfer.parse()))
	case "reserve":
		return formatCall(client.Reserve(ctx, c.Transfer.parse()))
	case "commit":
		return formatCall(client.Commit(ctx, c.ID, c.Original.parse(), c.amountOrAll()))
	case "release":
		return formatCall(client.Release(ctx, c.ID, c.Original.parse()))
	case "adjust":
		expiresAfter := time.Duration(c.ExpiresAfterS) * time.Second
		return formatCall(client.Adjust(ctx, c.ID, c.Original.parse(), pe.Decimal(c.Amount), expiresAfter))
	case "follow":
		original, amount := c.Original.parse(), pe.Decimal(c.Amount)
		transfer := map[string]pe.Transfer{
			"COMMIT": original.NewCommit(c.ID, amount), "RELEASE": original.NewRelease(c.ID),
			"ADJUST": original.NewAdjustment(c.ID, amount, 0), "REVERSE": original.NewReversal(c.ID, amount),
		}[c.Kind]
		if transfer.Flags = parseFlags(c.Flags); c.ExpectedTotal != "" {
			transfer.ExpectedTotal = pe.Decimal(c.ExpectedTotal)
		}
		return formatCall(client.Post(ctx, transfer))
	case "reverse":
		return formatCall(client.Reverse(ctx, c.ID, c.Original.ID, c.amountOrAll()))
	case "batch":
		post := client.PostBatch
		if c.StrictOrder {
			post = client.PostBatchInOrder
		}
		results, err := post(ctx, convert(c.Transfers, transferFields.parse))
		return object{"results": convert(results, formatResult)}, err
	case "chain":
		return formatChain(client.PostChain(ctx, convert(c.Transfers, transferFields.parse)...))
	case "post_from":
		if c.KeyedLegs {
			return c.postLegs(ctx)(pe.LegsFromSources(c.Sources, c.Transfer.parse()))
		}
		return formatChain(client.PostFrom(ctx, c.Sources, c.Transfer.parse()))
	case "reserve_from":
		if reservation := c.Transfer.parse(); c.KeyedLegs {
			reservation.Kind = pe.KindReserve
			return c.postLegs(ctx)(pe.LegsFromSources(c.Sources, reservation))
		}
		return formatChain(client.ReserveFrom(ctx, c.Sources, c.Transfer.parse()))
	case "post_to":
		return c.postTo(ctx)
	case "post_payment":
		return c.postPayment(ctx)
	case "post_payments":
		return c.postPayments(ctx)
	case "get_payment":
		payment, err := client.GetPayment(ctx, c.ID.String())
		return formatMessage(payment), err
	case "post_if":
		return c.postIf(ctx)
	case "commit_from":
		if c.Metadata != nil || c.Balances || c.KeyedLegs {
			return c.postLegs(ctx)(client.NewCommitFrom(ctx, c.ID, c.Hold, c.amountOrAll()))
		}
		return formatChain(client.CommitFrom(ctx, c.ID, c.Hold, c.amountOrAll()))
	case "release_from":
		if c.Metadata != nil || c.Balances || c.KeyedLegs {
			return c.postLegs(ctx)(client.NewReleaseFrom(ctx, c.ID, c.Hold))
		}
		return formatChain(client.ReleaseFrom(ctx, c.ID, c.Hold))
	case "split":
		return c.split(ctx)
	case "refund":
		return c.refund(ctx)
	case "annotate":
		return c.annotate(ctx)
	}
	return c.read(ctx)
}

func (c command) annotate(ctx context.Context) (object, error) {
	result, err := client.Annotate(ctx, pe.AnnotationChange{
		ID: c.ID, Transfer: c.Original.ID, Set: c.Set, Remove: c.Remove, ExpectedVersion: c.ExpectedVersion, Redact: c.Redact,
	})
	if err != nil && !hasOutcome(err) {
		return nil, err
	}
	if err == nil && result.Outcome != pe.AnnotationApplied {
		return nil, errors.New("Annotate returned no error for " + string(result.Outcome))
	}
	return object{"id": result.ID, "outcome": result.Outcome, "replayed": result.Replayed, "version": result.Version}, nil
}

func (c command) split(ctx context.Context) (object, error) {
	shares := make([]pe.Share[pe.ID], len(c.Parts))
	for index, part := range c.Parts {
		shares[index] = pe.Share[pe.ID]{Key: part.Credit, Weight: part.Share}
	}
	parts, err := pe.SplitByShares(pe.Decimal(c.Amount), scale, shares)
	if c.By == "percentages" {
		parts, err = pe.SplitByPercentages(pe.Decimal(c.Amount), scale, shares, c.RemainderTo)
	}
	legs := make([]pe.Transfer, len(parts))
	for index, part := range parts {
		legs[index] = pe.Transfer{ID: c.ID, Debit: c.Debit, Credit: part.Key, Amount: part.Amount, Ledger: c.Ledger}
		if index > 0 && err == nil {
			legs[index].ID, err = pe.LegID(c.ID, strconv.Itoa(index))
		}
	}
	return c.postLegs(ctx)(legs, err)
}

func (c command) postTo(ctx context.Context) (object, error) {
	destinations := make([]pe.Destination, len(c.Destinations))
	for index, destination := range c.Destinations {
		if destinations[index].Account = destination.Credit; destination.Cap != nil {
			destinations[index].Cap = *destination.Cap
		}
	}
	if c.KeyedLegs {
		return c.postLegs(ctx)(pe.LegsToDestinations(destinations, c.Transfer.parse(), scale))
	}
	return formatChain(client.PostTo(ctx, destinations, c.Transfer.parse()))
}

func (c command) postIf(ctx context.Context) (object, error) {
	var conditions []pe.Condition
	for _, fields := range c.Conditions {
		condition := pe.Condition{Account: fields.Account, Available: fields.Available}
		if fields.AtLeast != nil {
			condition.AtLeast = *fields.AtLeast
		}
		if fields.AtMost != nil {
			condition.AtMost = *fields.AtMost
		}
		conditions = append(conditions, condition)
	}
	var legs []pe.Transfer
	for _, fields := range c.Transfers {
		legs = append(legs, fields.parse())
	}
	return c.postLegs(ctx)(pe.WithConditions(conditions, legs...))
}

func (c command) refund(ctx context.Context) (object, error) {
	var legs []*pe.StoredTransfer
	for _, anyLeg := range append([]pe.ID{c.Leg}, c.OtherChains...) {
		chain, err := client.GetChain(ctx, anyLeg)
		if err != nil {
			return nil, err
		}
		legs = append(legs, chain...)
	}
	if c.RefundedBefore == "" {
		return c.postLegs(ctx)(pe.RefundBackwards(c.ID, legs, pe.Decimal(c.Amount), nil, nil))
	}
	if c.FindsAttempt || c.Backwards {
		earlierAttempt, err := client.GetChain(ctx, c.ID)
		if err != nil && !errors.Is(err, pe.ErrNotFound) {
			return nil, err
		}
		build := pe.RefundAfterReversals
		if c.Backwards {
			build = pe.RefundBackwards
		}
		return c.postLegs(ctx)(build(c.ID, legs, pe.Decimal(c.Amount), c.RefundedBefore, earlierAttempt))
	}
	return c.postLegs(ctx)(pe.RefundInProportion(c.ID, legs, pe.Decimal(c.Amount), c.RefundedBefore))
}

// postLegs returns a function that posts the result of a builder with the command's optional fields.
func (c command) postLegs(ctx context.Context) func([]pe.Transfer, error) (object, error) {
	return func(legs []pe.Transfer, err error) (object, error) {
		if err == nil && c.KeyedLegs {
			legs, err = pe.KeyLegs(legs)
		}
		if err != nil {
			return nil, err
		}
		for index := range legs {
			legs[index].Metadata, legs[index].WithBalances = c.metadata(), c.Balances
		}
		return formatChain(client.PostChain(ctx, legs...))
	}
}

func (c command) readUnorderedMarks(ctx context.Context) (object, error) {
	marks := object{}
	watch := func(name string) context.Context {
		marks[name] = false
		return pe.WithUnorderedListener(ctx, func() { marks[name] = true })
	}
	var errs [8]error
	_, errs[0] = client.GetBalance(watch("balance"), c.Account)
	_, errs[1] = client.GetAccount(watch("account"), c.Account)
	_, errs[2] = client.Statement(watch("statement"), pe.StatementQuery{Account: c.Account}).NextPage()
	_, errs[3] = client.FindTransfers(watch("search"), pe.TransferQuery{Account: c.Account}).NextPage()
	_, errs[4] = client.FindAccounts(watch("accounts"), pe.AccountQuery{}).NextPage()
	_, errs[5] = client.AccountHistory(watch("history"), pe.AccountHistoryQuery{Account: c.Account}).NextPage()
	_, errs[6] = client.Totals(watch("totals"), pe.TotalsQuery{})
	_, errs[7] = client.GetBalanceAt(watch("balance_at"), pe.BalanceQuery{Account: c.Account, At: time.Unix(1, 0)})
	for _, err := range errs {
		if err != nil {
			return nil, err
		}
	}
	return marks, nil
}

func (c command) read(ctx context.Context) (object, error) {
	client := client.WithConsistency(map[string]pe.Consistency{"stale": pe.Stale, "partial": pe.Partial}[c.Consistency])
	switch c.Op {
	case "balance":
		balance, err := client.GetBalance(ctx, c.Account)
		if err != nil {
			return object{"balance": nil}, ignoreNotFound(err)
		}
		fields := object{"posted": balance.Posted, "available": balance.Available, "missing": balance.MissingGroups, "left_today": nil}
		if balance.DebitAllowance != nil {
			fields["left_today"] = balance.DebitAllowance.LeftToday
		}
		return object{"balance": fields}, nil
	case "unordered_marks":
		return c.readUnorderedMarks(ctx)
	case "balance_at":
		posted, err := client.GetBalanceAt(ctx, pe.BalanceQuery{Account: c.Account, At: c.At, ByValueDate: c.Basis == "VALUE"})
		return object{"posted": posted}, err
	case "page":
		return c.page(ctx)
	case "entries":
		return c.entries(ctx)
	case "days":
		days, err := client.Days(ctx)
		return object{"closed": convert(days.Closed, func(day pe.BusinessDay) string { return day.Date })}, err
	case "day_report":
		report, err := client.DayReport(ctx, c.Date, "")
		if err != nil {
			return nil, err
		}
		return object{"balanced": report.IsBalanced, "lines": convert(report.Lines, func(line pe.TrialBalanceLine) object {
			return object{"code": line.Code, "debits": line.Debits, "credits": line.Credits, "closing": line.Closing}
		})}, nil
	case "lookup":
		if !c.Account.IsZero() {
			transfers, err := client.GetTransfersNear(ctx, c.Account, []pe.ID{c.ID})
			if err != nil || transfers[0] == nil {
				return object{"transfer": nil}, err
			}
			return object{"transfer": formatStored(transfers[0])}, nil
		}
		stored, err := client.GetTransfer(ctx, c.ID)
		if err != nil {
			return object{"transfer": nil}, ignoreNotFound(err)
		}
		return object{"transfer": formatStored(stored)}, nil
	case "lookup_chain":
		legs, err := client.GetChain(ctx, c.ID)
		if err != nil {
			return object{"transfers": nil}, ignoreNotFound(err)
		}
		return object{"transfers": convert(legs, formatStored)}, nil
	case "amounts_moved":
		legs, err := client.GetChain(ctx, c.ID)
		amounts := []pe.Money{}
		for _, amount := range pe.AmountsMoved(legs) {
			amounts = append(amounts, amount)
		}
		return object{"amounts": amounts}, err
	case "annotation_history":
		changes, err := client.AnnotationHistory(ctx, c.ID)
		return object{"changes": convert(changes, formatChange)}, err
	case "search":
		query := pe.TransferQuery{Account: c.Account, Reference: c.Reference, Ledger: c.Ledger, WithRefusals: c.Refusals}
		query.Metadata, query.OnlyRefusals = c.metadata(), c.OnlyRefusals
		query.Annotations, query.Flags, query.Caller = c.Annotations, parseFlags(c.Flags), c.Caller
		query.Owners = c.Owners
		if c.Code != 0 {
			query.Codes, query.From = []uint16{c.Code}, c.Since
		}
		if c.AmountMin != "" {
			query.AmountMin = pe.Decimal(c.AmountMin)
		}
		transfers, err := client.FindTransfers(ctx, query).Collect()
		return object{"transfers": convert(transfers, formatStored)}, err
	case "find_accounts":
		query := pe.AccountQuery{Name: c.Name, Ledger: c.Ledger, Metadata: c.metadata(), Owners: c.Owners, PageSize: 1}
		query.Statuses = convert(c.Statuses, func(name string) pe.AccountStatus { return statuses[name] })
		query.Overdrawn, query.BalanceMin, query.BalanceMax = c.Overdrawn, parseLimit(c.BalanceMin), parseLimit(c.BalanceMax)
		states, err := client.FindAccounts(ctx, query).Collect()
		return object{"accounts": convert(states, func(state *pe.AccountState) object {
			return object{
				"id": state.ID, "name": state.Name, "ledger": state.Ledger, "posted": state.Balance,
				"description": state.Description, "metadata": state.Metadata, "redacted": state.Redacted, "owner": state.Owner,
				"debit_block": state.DebitBlock, "credit_block": state.CreditBlock, "balance_max": state.BalanceMax,
			}
		})}, err
	case "account_history":
		query := pe.AccountHistoryQuery{Account: c.Account, NewestFirst: c.NewestFirst, PageSize: 1}
		revisions, err := client.AccountHistory(ctx, query).Collect()
		return object{"revisions": convert(revisions, formatRevision)}, err
	case "totals":
		return c.totals(ctx)
	case "statement":
		entries, err := client.Statement(ctx, pe.StatementQuery{Account: c.Account, NewestFirst: c.NewestFirst, OmitZero: c.OmitZero}).Collect()
		return object{"entries": convert(entries, formatEntry)}, err
	case "events":
		return c.events(ctx)
	}
	return nil, errors.New("unknown command " + c.Op)
}

func (c command) connect() (err error) {
	if client != nil {
		client.Close()
	}
	config := pe.Config{Routers: c.Servers, Timeout: time.Duration(c.TimeoutMs) * time.Millisecond, FailFast: c.FailFast}
	if c.CA != "" {
		if config.TLS, err = pe.LoadTLS(c.CA, c.Cert, c.Key); err != nil {
			return err
		}
	}
	if c.Token != "" {
		config.Token = func(ctx context.Context) (string, error) {
			if token := ctx.Value(tokenKey{}).(string); token != "" {
				return token, nil
			}
			return c.Token, nil
		}
	}
	client, err = pe.NewClient(config)
	return err
}

func (c command) totals(ctx context.Context) (object, error) {
	query := pe.TotalsQuery{Name: c.Name, At: c.At, ByCode: c.ByCode, Owners: c.Owners}
	if c.Code != 0 {
		query.Codes = []uint16{c.Code}
	}
	totals, err := client.Totals(ctx, query)
	if err != nil {
		return nil, err
	}
	ledgers := []object{}
	for code, total := range totals.Ledgers {
		ledgers = append(ledgers, formatTotal(pe.CodeTotal{Ledger: code, Total: total}))
	}
	return object{"ledgers": ledgers, "codes": convert(totals.Codes, formatTotal)}, nil
}

func formatBookSettings(settings pe.BookSettings, err error) (object, error) {
	return object{"locked_through": settings.LockedThrough, "chart": convert(settings.Chart, func(entry pe.ChartCode) object {
		return object{"code": entry.Code, "name": entry.Name, "type": entry.Type, "normal": entry.Normal, "parent": entry.Parent}
	})}, err
}

func (c command) statements(ctx context.Context) (object, error) {
	report, err := client.FinancialReport(ctx, pe.TotalsQuery{Period: c.Period})
	if err != nil {
		return nil, err
	}
	values, err := client.TotalsByMetadata(ctx, c.Key, pe.TotalsQuery{Period: c.Period})
	if err != nil {
		return nil, err
	}
	statements := report.Statements[0]
	return object{
		"assets": statements.Assets, "earlier_result": statements.EarlierResult, "result": statements.Result,
		"lines": convert(append(statements.BalanceSheet, statements.IncomeStatement...), func(line pe.FinancialLine) object {
			return object{"code": line.Code, "name": line.Name, "depth": line.Depth, "amount": line.Amount, "subtotal": line.Subtotal}
		}),
		"values": convert(values, func(line pe.MetadataTotal) object {
			return object{"value": line.Value, "code": line.Code, "balance": line.Balance}
		}),
	}, nil
}

func (c command) events(ctx context.Context) (object, error) {
	query := pe.EventQuery{Cursor: c.Cursor, From: time.Unix(0, 0), Accounts: []pe.ID{c.Account}, Kinds: []pe.Kind{pe.KindPost}}
	if kind, isListed := eventKinds[c.Kind]; isListed {
		query.Kinds = []pe.Kind{kind}
	}
	if query.Subscription = c.Subscription; c.Owners != nil {
		query.Accounts, query.Owners = nil, c.Owners
	}
	var events []object
	err := client.Events(ctx, query, func(event pe.Event) error {
		events = append(events, object{
			"id": event.ID, "kind": event.Kind.String(), "amount": event.Amount, "cursor": event.Cursor(),
			"debit": event.Debit, "credit": event.Credit, "ledger": event.Ledger, "code": event.Code,
			"reference": event.Reference, "description": event.Description, "effective_at": formatTime(event.EffectiveAt),
			"metadata": event.Metadata, "new_description": event.NewDescription, "adjusted_by": event.AdjustedBy,
			"controls": formatControls(event.Controls), "event_id": event.EventID, "flags": formatFlags(event.Flags),
			"caller": event.Caller, "redacted": event.Redacted, "original": event.Original, "annotation": nil,
			"owner": event.Owner,
		})
		if event.Annotation != nil {
			events[len(events)-1]["annotation"] = formatChange(*event.Annotation)
		}
		if event.Kind == pe.KindUpdateAccount && !event.ReplacesMetadata {
			events[len(events)-1]["metadata"] = nil
		}
		if len(events) == c.Count {
			return errEnoughEvents
		}
		return nil
	})
	if err == errEnoughEvents {
		err = nil
	}
	return object{"events": events}, err
}

func (c command) entries(ctx context.Context) (object, error) {
	var entries []object
	query := pe.EventQuery{Cursor: c.Cursor, From: time.Unix(0, 0), Accounts: c.Sources}
	err := client.Entries(ctx, query, func(entry pe.AccountEntry) error {
		fields := object{"id": entry.Event.ID, "account": entry.Account, "side": entry.Side, "change": entry.Change, "cursor": entry.Cursor}
		fields["event_id"] = entry.EventID
		if entries = append(entries, fields); len(entries) == c.Count {
			return errEnoughEvents
		}
		return nil
	})
	if err == errEnoughEvents {
		err = nil
	}
	return object{"entries": entries}, err
}

func (c command) page(ctx context.Context) (object, error) {
	if c.List == "search" {
		page, err := client.FindTransfers(ctx, pe.TransferQuery{Account: c.Account, PageSize: int32(c.Count), Cursor: c.Cursor}).NextPage()
		return object{"rows": convert(page.Rows, formatStored), "cursor": page.NextCursor}, err
	}
	page, err := client.Statement(ctx, pe.StatementQuery{Account: c.Account, PageSize: int32(c.Count), Cursor: c.Cursor}).NextPage()
	return object{"rows": convert(page.Rows, formatEntry), "cursor": page.NextCursor}, err
}

func (c command) metadata() pe.Metadata {
	if c.Metadata == nil {
		return pe.Metadata{}
	}
	return *c.Metadata
}

func (c command) amountOrAll() pe.Amount {
	if c.Amount == "" {
		return pe.All
	}
	return pe.Decimal(c.Amount)
}

func (f transferFields) parse() pe.Transfer {
	transfer := pe.Transfer{
		ID: f.ID, Debit: f.Debit, Credit: f.Credit, Amount: pe.Decimal(f.Amount), Ledger: f.Ledger,
		Reference: f.Reference, Description: f.Description, Code: f.Code, EffectiveAt: f.EffectiveAt,
		ExpiresAfter: time.Duration(f.ExpiresAfterMs) * time.Millisecond, Metadata: f.Metadata, WithBalances: f.Balances,
		Flags: parseFlags(f.Flags),
	}
	if f.Linked {
		transfer.Flags |= pe.Linked
	}
	return transfer
}

func parseFlags(names []string) (flags pe.TransferFlags) {
	for _, name := range names {
		flags |= flagsByName[name]
	}
	return flags
}

func formatFlags(flags pe.TransferFlags) []string {
	names := []string{}
	for name, flag := range flagsByName {
		if flags&flag != 0 {
			names = append(names, name)
		}
	}
	sort.Strings(names)
	return names
}

func formatChange(change pe.AnnotationRevision) object {
	return object{
		"id": change.ID, "version": change.Version, "set": change.Set, "remove": append([]string{}, change.Remove...),
		"redact": change.Redact, "caller": change.Caller,
	}
}

func hasOutcome(err error) bool {
	return errors.Is(err, pe.ErrRefused) || errors.Is(err, pe.ErrConflict)
}

func ignoreNotFound(err error) error {
	if errors.Is(err, pe.ErrNotFound) {
		return nil
	}
	return err
}

func formatCall(result pe.Result, err error) (object, error) {
	if err != nil && !hasOutcome(err) {
		return nil, err
	}
	result.Err = err // The response must show the error that the call returned.
	return formatResult(result), nil
}

func formatChain(results []pe.Result, err error) (object, error) {
	response := object{"results": convert(results, formatResult)}
	if hasOutcome(err) {
		response["cause"], err = formatError(err), nil
	}
	return response, err
}

func formatResult(result pe.Result) object {
	response := object{"class": "success"}
	if result.Err != nil {
		response = formatError(result.Err)
	}
	response["id"], response["outcome"], response["replayed"] = result.ID, result.Outcome, result.Replayed
	response["moved"], response["debit_balance"], response["credit_balance"] = result.Moved, result.DebitBalance, result.CreditBalance
	return response
}

func formatError(err error) object {
	response := object{"error": "failed", "message": err.Error()}
	var details *pe.Error
	if errors.As(err, &details) {
		response["class"] = strings.ReplaceAll(details.Kind.Error(), " ", "_")
		response["reason"] = details.Reason
		response["ids"], response["field"], response["item"] = details.IDs, details.Field, details.Item
	}
	switch {
	case hasOutcome(err):
		delete(response, "error")
	case errors.Is(err, pe.ErrInvalidRequest):
		response["error"] = "invalid"
	case errors.Is(err, pe.ErrOutcomeUnknown):
		response["error"] = "unknown_outcome"
	}
	return response
}

func formatStored(stored *pe.StoredTransfer) object {
	return object{
		"id": stored.ID, "kind": stored.Kind.String(), "debit": stored.Debit, "credit": stored.Credit,
		"moved": stored.Moved, "outcome": stored.Outcome, "state": stored.State, "committed": stored.Committed,
		"remaining": stored.Remaining, "ledger": stored.Ledger, "code": stored.Code, "reference": stored.Reference,
		"description": stored.Description, "expires_after_ms": stored.ExpiresAfter.Milliseconds(), "metadata": stored.Metadata,
		"total": stored.AdjustedAmount, "expires_at": formatTime(stored.AdjustedDeadline),
		"annotations": stored.Annotations, "annotations_version": stored.AnnotationsVersion, "redacted": stored.Redacted,
		"caller": stored.Caller,
	}
}

func parseLimit(text string) pe.Amount {
	switch text {
	case "":
		return nil
	case "none":
		return pe.NoLimit
	}
	return pe.Decimal(text)
}

func formatControls(controls pe.ControlChanges) object {
	response := object{
		"debit_block": controls.DebitBlock, "credit_block": controls.CreditBlock, "balance_max": controls.BalanceMax,
		"no_overdraft": controls.AddedBalanceLimit == pe.DebitsMustNotExceedCredits, "redacted": controls.Redacted,
	}
	if controls.BalanceMax == pe.NoLimit {
		response["balance_max"] = "none"
	}
	return response
}

func formatRevision(revision pe.AccountRevision) object {
	response := object{
		"version": revision.Version, "caller": revision.Caller, "changed": append([]string{}, revision.ChangedFields...),
		"debit_block": revision.Controls.DebitBlock,
	}
	if revision.Created != nil {
		response["debit_block"] = revision.Created.DebitBlock
	}
	return response
}

func formatTotal(line pe.CodeTotal) object {
	return object{
		"ledger": line.Ledger, "code": line.Code, "accounts": line.Accounts, "debit_balance": line.DebitBalance,
		"credit_balance": line.CreditBalance, "balance": line.Balance,
	}
}

func formatEntry(entry pe.Entry) object {
	return object{
		"id": entry.TransferID, "side": entry.Side, "amount": entry.Amount, "balance": entry.RunningBalance,
		"effective_at": formatTime(entry.EffectiveAt), "reference": entry.Reference, "metadata": entry.Metadata,
	}
}

func formatTime(value time.Time) string { return value.Format(time.RFC3339) }

func convert[From, To any](values []From, change func(From) To) []To {
	converted := make([]To, len(values))
	for index, value := range values {
		converted[index] = change(value)
	}
	return converted
}
