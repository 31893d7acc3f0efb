package postingengine

import (
	"context"
	"time"

	"golang.org/x/text/unicode/norm"
	statuspb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	pb "postingengine/v1"
)

// AccountFlags is a set of balance rules and status flags.
type AccountFlags uint8

const (
	// DebitsMustNotExceedCredits keeps an account from spending more than its balance plus its overdraft limit.
	DebitsMustNotExceedCredits = AccountFlags(pb.AccountFlag_ACCOUNT_FLAG_DEBITS_MUST_NOT_EXCEED_CREDITS)
	// CreditsMustNotExceedDebits is the same rule with debits and credits swapped.
	CreditsMustNotExceedDebits = AccountFlags(pb.AccountFlag_ACCOUNT_FLAG_CREDITS_MUST_NOT_EXCEED_DEBITS)
	// Frozen accounts refuse every transfer except a release.
	Frozen = AccountFlags(pb.AccountFlag_ACCOUNT_FLAG_FROZEN)
	// Closed accounts permanently refuse every transfer.
	Closed = AccountFlags(pb.AccountFlag_ACCOUNT_FLAG_CLOSED)
)

// Account holds the settings of an account.
type Account struct {
	// ID is the account's id. If it is zero, CreateAccount uses the id of Name.
	ID ID
	// Name is the display name, up to 256 bytes.
	Name string
	// Ledger is the code of the account's ledger, such as "EUR". It is required.
	Ledger string
	// Flags holds the balance rule. Without a rule, the balance may be any number.
	Flags AccountFlags
	// OverdraftLimit is how far below zero an account with a balance rule may go. In a response it is a Money.
	OverdraftLimit Amount
	// Code is a category from your chart of accounts.
	Code uint16
	// Reference is a searchable business key of up to 64 bytes.
	Reference string
	// ReferenceID is a business key in the form of an id. Set at most one of Reference and ReferenceID.
	ReferenceID ID
	// Description is one line of up to 256 bytes for people to read.
	Description string
	// Metadata holds your own searchable pairs of strings.
	Metadata Metadata
	// DebitBlock and CreditBlock hold the reason why that side is blocked, or are empty. Commits of earlier reservations
	// and transfers with Force pass a block.
	DebitBlock, CreditBlock string
	// BalanceMax is the maximum balance including incoming reservations, or nil. In a response it is a Money.
	BalanceMax Amount
	// DebitLimits and CreditLimits are the velocity limits on money that leaves and enters the account.
	DebitLimits, CreditLimits Limits
	// LimitsTimeZone is the zone whose days and months the limits count, such as "Europe/Berlin", or "business".
	LimitsTimeZone string
	// Owner is the permanent owner, such as a tenant, to which roles can be limited. It is empty for no owner.
	Owner string
}

// AccountState is an account with its balances at the time of a read.
type AccountState struct {
	Account
	// Version increases by one with each update of the account's settings.
	Version   uint32
	CreatedAt time.Time
	// Balance is CreditsPosted minus DebitsPosted.
	Balance Money
	// Available is the amount that can be spent, after reservations and including the overdraft limit.
	Available Money
	// The totals of posted transfers and of open reservations.
	DebitsPosted, CreditsPosted, DebitsReserved, CreditsReserved Money
	// Redacted reports that the name, description and metadata of this closed account were removed.
	Redacted bool
}

// CreateAccount creates an account. Creating it again with the same fields succeeds, and reports Replayed.
func (c *Client) CreateAccount(ctx context.Context, account Account) (Result, error) {
	results, err := c.CreateAccounts(ctx, []Account{account})
	return singleResult(account.ID, results, err)
}

// CreateAccounts creates accounts independently of each other. Check the Err of each result, as with PostBatch.
func (c *Client) CreateAccounts(ctx context.Context, accounts []Account) ([]Result, error) {
	if err := checkBatchSize(len(accounts), "accounts"); err != nil {
		return nil, err
	}
	ctx, cancel := c.withDeadline(ctx)
	defer cancel()
	items := make([]*writeItem[*pb.Account], len(accounts))
	for index, account := range accounts {
		request, err := c.encodeAccount(ctx, account)
		if err != nil {
			return nil, withItem(err, index)
		}
		items[index] = &writeItem[*pb.Account]{id: decodeID(request.Id), request: request, chain: index}
	}
	return write(ctx, c, items, sendAccounts)
}

func sendAccounts(
	ctx context.Context, service services, accounts []*pb.Account, attempt uint32, option grpc.CallOption,
) ([]*pb.AccountResult, error) {
	response, err := service.CreateAccounts(ctx, &pb.CreateAccountsRequest{Accounts: accounts, Attempt: attempt}, option)
	return response.GetResults(), err
}

// AccountChange is a change to an account's texts, status or controls. A nil field keeps its value.
type AccountChange struct {
	// ID is the change's own id, which makes it safe to send again. It is required.
	ID          ID
	Description *string
	// Metadata replaces all current pairs. Empty metadata removes them.
	Metadata *Metadata
	// Frozen freezes or unfreezes the account.
	Frozen *bool
	// Close closes the account permanently. Its balance must be zero, with nothing reserved.
	Close          bool
	OverdraftLimit Amount
	// DebitBlock and CreditBlock take the reason to block that side, or "" to lift the block.
	DebitBlock, CreditBlock *string
	// BalanceMax is the new maximum balance, or NoLimit to remove it. It may be below the current balance.
	BalanceMax Amount
	// AddBalanceLimit gives the account one of the two balance rules permanently. The change is refused if the account
	// already breaks the rule.
	AddBalanceLimit AccountFlags
	// Redact removes the name, description, metadata and blocks from all reads, searches and events. The account must
	// be closed already, or by this change. Those texts are then erased.
	Redact bool
	// Name is the new display name.
	Name *string
	// DebitLimits and CreditLimits are the velocity limits on money that leaves and enters the account.
	DebitLimits, CreditLimits Limits
	// LimitsTimeZone is the zone whose days and months the limits count, such as "Europe/Berlin", or "business".
	LimitsTimeZone string
	// Owner gives an account without an owner its permanent owner. Another owner fails with the reason OWNER_DIFFERS.
	Owner string
}

// UpdateAccount changes an account that GetAccount returned. It is refused if the account has changed since. A retry
// must pass the same state.
func (c *Client) UpdateAccount(ctx context.Context, state *AccountState, change AccountChange) (Result, error) {
	ctx, cancel := c.withDeadline(ctx)
	defer cancel()
	ledger, err := c.ledgerByCode(ctx, state.Ledger)
	e := encoder{err}
	if rule := change.AddBalanceLimit; rule != 0 && rule != DebitsMustNotExceedCredits && rule != CreditsMustNotExceedDebits {
		e.fail(invalid("add_balance_limit", "add_balance_limit must be one of the two balance rules; got %d", rule))
	}
	update := &pb.AccountUpdate{
		Id:              e.requiredID("id", change.ID),
		Account:         e.requiredID("account", state.ID),
		Ledger:          ledger.Number,
		ExpectedVersion: state.Version,
		OverdraftLimit:  e.amount("overdraft_limit", change.OverdraftLimit, ledger),
		Frozen:          change.Frozen,
		Closed:          change.Close || change.Redact && state.Flags&Closed != 0,
		Description:     e.optionalText("description", change.Description),
		DebitBlock:      e.optionalText("debit_block", change.DebitBlock),
		CreditBlock:     e.optionalText("credit_block", change.CreditBlock),
		BalanceMax:      e.amount("balance_max", change.BalanceMax, ledger),
		AddBalanceLimit: pb.AccountFlag(change.AddBalanceLimit),
		Redact:          change.Redact,
		Name:            e.optionalText("name", change.Name),
		DebitLimits:     e.limits("debit_limits", change.DebitLimits, ledger),
		CreditLimits:    e.limits("credit_limits", change.CreditLimits, ledger),
		LimitsTimeZone:  e.text("limits_time_zone", change.LimitsTimeZone),
		Owner:           e.text("owner", change.Owner),
	}
	if change.Metadata != nil {
		update.Metadata, update.ClearMetadata = e.metadata(*change.Metadata), *change.Metadata == Metadata{}
	}
	if e.err != nil {
		return singleResult(change.ID, nil, e.err)
	}
	results, err := write(ctx, c, []*writeItem[*pb.AccountUpdate]{{id: change.ID, request: update}}, sendUpdates)
	return singleResult(change.ID, results, err)
}

func sendUpdates(
	ctx context.Context, service services, updates []*pb.AccountUpdate, attempt uint32, option grpc.CallOption,
) ([]*pb.AccountResult, error) {
	response, err := service.UpdateAccounts(ctx, &pb.UpdateAccountsRequest{Updates: updates, Attempt: attempt}, option)
	return response.GetResults(), err
}

// GetAccount reads an account with its balances. It returns ErrNotFound if the account does not exist.
func (c *Client) GetAccount(ctx context.Context, id ID) (*AccountState, error) {
	states, err := c.GetAccounts(ctx, []ID{id})
	if err != nil {
		return nil, err
	}
	if states[0] == nil {
		return nil, notFound("account", id)
	}
	return states[0], nil
}

// GetAccounts reads accounts in the order of ids. The entry of an account that does not exist is nil.
func (c *Client) GetAccounts(ctx context.Context, ids []ID) ([]*AccountState, error) {
	ctx, cancel := c.withDeadline(ctx)
	defer cancel()
	lookups, err := c.lookUpAccounts(ctx, ids, false)
	if err != nil {
		return nil, err
	}
	return decodeAll(ctx, lookups, c.decodeAccount)
}

func (c *Client) lookUpAccounts(ctx context.Context, ids []ID, onlyBalances bool) ([]*pb.AccountAnswer, error) {
	request := &pb.GetAccountsRequest{Ids: encodeIDs(ids), Consistency: c.consistency.encode(), OnlyBalances: onlyBalances}
	request.ReturnPartialSuccess = onlyBalances && c.consistency == Partial
	var response *pb.GetAccountsResponse
	err := c.read(ctx, func(ctx context.Context, service services) (err error) {
		if response, err = service.GetAccounts(ctx, request); err != nil {
			return err
		}
		return checkLookups(response.Accounts, len(ids))
	})
	return response.GetAccounts(), err
}

// checkLookups fails unless the server read or ruled out each of the count records.
func checkLookups[Lookup interface{ GetFault() *statuspb.Status }](lookups []Lookup, count int) error {
	if len(lookups) != count {
		return malformed("does not have one result per id")
	}
	for _, lookup := range lookups {
		if status := lookup.GetFault(); status != nil && codes.Code(status.Code) != codes.NotFound {
			return faultFromStatus(status)
		}
	}
	return nil
}

func (c *Client) encodeAccount(ctx context.Context, account Account) (*pb.Account, error) {
	var e encoder
	if account.ID.IsZero() && account.Name != "" {
		account.ID, e.err = IDFromName(account.Name)
		account.Name = norm.NFC.String(account.Name)
	}
	if account.OverdraftLimit == All || account.OverdraftLimit == NoLimit {
		e.fail(invalid("overdraft_limit", "overdraft_limit must be a number; for no limit, omit the balance rule"))
	}
	ledger, err := c.ledgerByCode(ctx, account.Ledger)
	e.fail(err)
	request := &pb.Account{
		Id:             e.requiredID("id", account.ID),
		Name:           e.text("name", account.Name),
		Ledger:         ledger.Number,
		Flags:          encodeFlags[pb.AccountFlag](uint16(account.Flags)),
		OverdraftLimit: e.amount("overdraft_limit", account.OverdraftLimit, ledger),
		Code:           uint32(account.Code),
		ReferenceText:  e.text("reference_text", account.Reference),
		Reference:      account.ReferenceID.encodeOptional(),
		Description:    e.text("description", account.Description),
		Metadata:       e.metadata(account.Metadata),
		DebitBlock:     e.text("debit_block", account.DebitBlock),
		CreditBlock:    e.text("credit_block", account.CreditBlock),
		BalanceMax:     e.amount("balance_max", account.BalanceMax, ledger),
		DebitLimits:    e.limits("debit_limits", account.DebitLimits, ledger),
		CreditLimits:   e.limits("credit_limits", account.CreditLimits, ledger),
		LimitsTimeZone: e.text("limits_time_zone", account.LimitsTimeZone),
		Owner:          e.text("owner", account.Owner),
	}
	return request, e.err
}

// decodeAccount returns nil for an account that does not exist.
func (c *Client) decodeAccount(ctx context.Context, lookup *pb.AccountAnswer) (*AccountState, error) {
	state := lookup.GetState()
	if state == nil {
		return nil, nil
	}
	reportUnordered(ctx, lookup.ReadAt)
	account, balances := state.GetAccount(), state.GetBalances()
	ledger, err := c.ledgerByNumber(ctx, account.GetLedger(), false)
	return &AccountState{
		Account:         ledger.decodeSettings(account),
		Version:         state.Version,
		CreatedAt:       decodeTime(state.CreatedAt),
		Balance:         ledger.decodeBalance(balances.GetBalance()),
		Available:       ledger.decodeBalance(balances.GetAvailable()),
		DebitsPosted:    ledger.decodeAmount(balances.GetDebitsPosted()),
		CreditsPosted:   ledger.decodeAmount(balances.GetCreditsPosted()),
		DebitsReserved:  ledger.decodeAmount(balances.GetDebitsReserved()),
		CreditsReserved: ledger.decodeAmount(balances.GetCreditsReserved()),
		Redacted:        state.Redacted,
	}, err
}

func (ledger Ledger) decodeSettings(account *pb.Account) Account {
	return Account{
		ID:             decodeID(account.GetId()),
		Name:           account.GetName(),
		Ledger:         ledger.Code,
		Flags:          AccountFlags(decodeFlags(account.GetFlags())),
		OverdraftLimit: ledger.decodeAmount(account.GetOverdraftLimit()),
		Code:           uint16(account.GetCode()),
		Reference:      account.GetReferenceText(),
		ReferenceID:    decodeReferenceID(account.GetReference(), account.GetReferenceText()),
		Description:    account.GetDescription(),
		Metadata:       NewMetadata(account.GetMetadata()),
		DebitBlock:     account.GetDebitBlock(),
		CreditBlock:    account.GetCreditBlock(),
		BalanceMax:     ledger.decodeLimit(account.GetBalanceMax()),
		DebitLimits:    ledger.decodeLimits(account.GetDebitLimits()),
		CreditLimits:   ledger.decodeLimits(account.GetCreditLimits()),
		LimitsTimeZone: account.GetLimitsTimeZone(),
		Owner:          account.GetOwner(),
	}
}
