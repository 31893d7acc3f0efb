package postingengine

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	pb "postingengine/v1"
)

// The kinds of events that are not transfers.
const (
	KindCreateAccount = Kind(pb.EventKind_EVENT_KIND_CREATE_ACCOUNT)
	KindUpdateAccount = Kind(pb.EventKind_EVENT_KIND_UPDATE_ACCOUNT)
	KindExpire        = Kind(pb.EventKind_EVENT_KIND_EXPIRE)
	KindSettings      = Kind(pb.EventKind_EVENT_KIND_SETTINGS)
	// KindAnnotate and KindRedact are delivered only if EventQuery.Kinds lists them. Each group reports a redaction.
	KindAnnotate = Kind(pb.EventKind_EVENT_KIND_ANNOTATE)
	KindRedact   = Kind(pb.EventKind_EVENT_KIND_REDACT)
)

const (
	eventBytes = 128
	// clusterIDPrefixLength is the number of characters of a cluster id in an event id.
	clusterIDPrefixLength = 12
	// streamIdleFirst is how long a stream may be quiet. Servers report progress at least every two seconds.
	streamIdleFirst = 5 * time.Second
	streamIdleMax   = 40 * time.Second
)

// EventQuery selects events. An event must pass every filter. Without Cursor and From, only new events are delivered.
type EventQuery struct {
	// Cursor resumes after the event that returned it, and takes precedence over From.
	Cursor string
	// From starts at the first event booked at or after this time. Use time.Unix(0, 0) for all events.
	From    time.Time
	Ledgers []string
	// Accounts selects the events with one of these accounts on either side.
	Accounts []ID
	Kinds    []Kind
	Codes    []uint16
	// WithRefusals includes refused requests.
	WithRefusals bool
	// Subscription is a name under which the engine stores the cursor. Cursor and From then apply only to the name's first
	// use. One instance at a time receives events, and the others wait. An event is processed after its handler returns nil.
	Subscription string
	// Owners selects the events with an account of one of these owners, including accounts that are created later. A caller
	// whose role covers only some owners gets those by default, unless it sets Accounts.
	Owners []string
}

// Event is one change to the ledger, such as a posted transfer or a created account.
type Event struct {
	// ID is the id of the transfer, the created account or the expired reservation.
	ID   ID
	Kind Kind
	// Debit and Credit are the accounts of a transfer. For KindUpdateAccount, Debit is the updated account.
	Debit, Credit ID
	// Amount is the amount moved, reserved or released. For a refusal it is the requested amount.
	Amount  Money
	Ledger  string
	Outcome Outcome
	// TookEffect is false if the request was refused.
	TookEffect bool
	// Original is the transfer that the event commits, releases, reverses, annotates or redacts.
	Original ID
	BookedAt time.Time
	// EffectiveAt is the value date. It equals BookedAt if the transfer has none.
	EffectiveAt time.Time
	Code        uint16
	Reference   string
	ReferenceID ID
	Description string
	Metadata    Metadata
	// ReplacesMetadata reports whether a KindUpdateAccount replaces the account's metadata with Metadata.
	ReplacesMetadata bool
	// NewDescription is the description that a KindUpdateAccount sets, or nil if it keeps the description.
	NewDescription *string
	// AdjustedBy is the change that a KindAdjust made to its reservation, whose new total is Amount. Otherwise it is zero.
	AdjustedBy Money
	// Controls holds the blocks and other controls that an account event sets.
	Controls ControlChanges
	// Group and Position locate the event in a journal. A restored cluster reuses the positions of lost events.
	Group    uint32
	Position uint64
	// EventID is an opaque id by which to detect a redelivery. No other event has it, even after a restore.
	EventID string
	// Flags holds the options of a transfer, such as Force. It is zero for an account event.
	Flags TransferFlags
	// Caller is the caller's name. It is empty if the engine acted itself or the caller is unknown.
	Caller string
	// Redacted reports that a redaction hides texts of this event, which an earlier delivery may have had.
	Redacted bool
	// Annotation is the change that a KindAnnotate reports, and otherwise nil.
	Annotation *AnnotationRevision
	// Owner is the owner that an account event gives its account, or empty.
	Owner string

	before cursor
	// journalTime is when Group recorded the event, which is after BookedAt if another group booked the transfer.
	journalTime uint64
	// sides has a bit for each of the event's entries in a stream of entries.
	sides byte
	// idSuffix names the cluster that logged the event, unless that cluster began the journal.
	idSuffix string
	// start is a position from which the event is delivered again. Its time lets the engine detect a restore.
	start *pb.GroupPosition
}

// Cursor returns the cursor that resumes after this event. Store it together with the result of your work.
func (e Event) Cursor() string { return e.cursorAfter().String() }

func (e Event) cursorAfter() cursor { return e.before.advancedTo(e.positionAfter()) }

func (e Event) positionAfter() *pb.GroupPosition {
	return &pb.GroupPosition{Group: e.Group, Position: e.Position + 1, Time: e.journalTime}
}

// Events calls handle for each event, in the journal order of each group, until handle returns an error or the context
// ends. It returns that error, or an *Error if the stream cannot start or fails permanently.
//
// After the stream has started, the client resumes it at any router without a gap, however long that takes.
func (c *Client) Events(ctx context.Context, query EventQuery, handle func(Event) error) error {
	return c.streamEvents(ctx, query, false, handle)
}

func (c *Client) streamEvents(ctx context.Context, query EventQuery, asEntries bool, handle func(Event) error) error {
	stream, err := c.newEventStream(ctx, query)
	if err != nil {
		return err
	}
	stream.request.Entries = asEntries
	if query.Subscription != "" {
		return stream.runSubscription(ctx, query.Subscription, handle)
	}
	return stream.run(ctx, handle)
}

func (s *eventStream) run(ctx context.Context, handle func(Event) error) error {
	c := s.client
	startDeadline := time.Now().Add(c.config.Timeout)
	for router := c.routers.choose(); ; {
		f := c.attemptAt(ctx, router, false, func(attemptCtx context.Context, service services) error {
			return s.receive(ctx, attemptCtx, service, handle)
		})
		if f == nil {
			return s.deliveryErr
		}
		s.failures++
		if f.isTransient && ctx.Err() == nil {
			router = c.routers.recordFault(router, f, time.Now())
		}
		mayRetry := f.isTransient && (s.hasStarted || time.Now().Before(startDeadline))
		if mayRetry && c.backOff(ctx, pauseAfter(f, s.failures, len(c.routers.connections))) {
			continue
		}
		if ctx.Err() != nil {
			return ctx.Err()
		}
		return f.toError()
	}
}

// eventStream holds the state of one call of Events across its connections.
type eventStream struct {
	client  *Client
	request *pb.SubscribeRequest
	// cursor is empty until the first response.
	cursor   cursor
	failures int
	idleMax  time.Duration
	// deliveryErr is the error that ends the stream, usually the handler's.
	deliveryErr error
	// hasStarted reports that a server has responded, so that the stream outlasts any outage.
	hasStarted bool
	// onProgress is nil, or receives each cursor up to which all events are processed. Its error ends the stream.
	onProgress func(cursor) error
}

func (s eventStream) clone() *eventStream {
	s.request = proto.Clone(s.request).(*pb.SubscribeRequest)
	return &s
}

func (c *Client) newEventStream(ctx context.Context, query EventQuery) (*eventStream, error) {
	var e encoder
	request := &pb.SubscribeRequest{
		Accounts: encodeIDs(query.Accounts), Codes: encodeCodes(query.Codes), WithRefusals: query.WithRefusals,
	}
	for _, kind := range query.Kinds {
		request.Kinds = append(request.Kinds, pb.EventKind(kind))
	}
	for _, code := range query.Ledgers {
		ledger, err := c.ledgerByCode(ctx, code)
		if err != nil {
			return nil, err
		}
		request.Ledgers = append(request.Ledgers, ledger.Number)
	}
	request.Owners = e.owners(query.Owners)
	e.text("subscription", query.Subscription)
	stream := &eventStream{client: c, request: request, idleMax: streamIdleFirst}
	if query.Cursor != "" {
		start, err := parseCursor(query.Cursor)
		e.fail(err)
		stream.resumeAt(start)
	} else if !query.From.IsZero() {
		from := e.time("from_time", query.From)
		request.FromTime = &from
	}
	return stream, e.err
}

// resumeAt makes the next connection start at a cursor. A group that was added later starts at its first event.
func (s *eventStream) resumeAt(start cursor) {
	s.request.Begin, s.request.FromTime = start.positions(), new(uint64)
}

// receive delivers the events of one connection. It returns nil only after it has set deliveryErr.
//
// attemptCtx carries the bearer token of this connection, so other calls must use ctx.
func (s *eventStream) receive(
	ctx, attemptCtx context.Context, service services, handle func(Event) error,
) error {
	if len(s.cursor) > 0 {
		s.resumeAt(s.cursor)
	}
	streamCtx, cancel := context.WithCancel(attemptCtx)
	defer cancel()
	watchdog := time.AfterFunc(s.idleMax, cancel)
	defer watchdog.Stop()
	responses, err := service.Subscribe(streamCtx, s.request)
	for count := 1; err == nil; count++ {
		var response *pb.SubscribeResponse
		if response, err = responses.Recv(); err != nil {
			break
		}
		watchdog.Stop() // The time that the handler takes does not count.
		if count > 1 {  // A server may send the first response and then fail at once.
			s.failures, s.idleMax = 0, streamIdleFirst
		}
		var events []Event
		if events, err = s.decodeEvents(ctx, response); errors.Is(err, ErrNotAllowed) {
			s.deliveryErr = err
			return nil
		} else if err != nil {
			break
		}
		for _, event := range events {
			if s.deliveryErr = ctx.Err(); s.deliveryErr == nil {
				s.deliveryErr = handle(event)
			}
			if s.deliveryErr == nil && s.onProgress != nil {
				s.deliveryErr = s.onProgress(event.cursorAfter())
			}
			if s.deliveryErr != nil {
				return nil
			}
		}
		s.cursor, s.hasStarted = s.cursor.advancedTo(response.Next...), true
		if s.onProgress != nil {
			if s.deliveryErr = s.onProgress(s.cursor); s.deliveryErr != nil {
				return nil
			}
		}
		watchdog.Reset(s.idleMax)
	}
	if streamCtx.Err() != nil && ctx.Err() == nil {
		if s.idleMax < streamIdleMax {
			s.idleMax *= 2 // The groups may be slow, and the stream would then never start.
		}
		return &fault{code: codes.Unavailable, message: "the event stream stalled", item: -1, isTransient: true}
	}
	return err
}

// decodeEvents unpacks the records of a response. SubscribeResponse in event.proto gives the layout.
func (s *eventStream) decodeEvents(ctx context.Context, response *pb.SubscribeResponse) ([]Event, error) {
	events := make([]Event, len(response.Packed)/eventBytes)
	isMissingSides := s.request.Entries && len(response.Sides) != len(events)
	if len(response.Packed)%eventBytes != 0 || len(response.Positions) != 8*len(events) || isMissingSides {
		return nil, malformed("has incomplete events")
	}
	texts := map[int]*pb.EventTexts{}
	for _, text := range response.Texts {
		texts[int(text.Event)] = text
	}
	changes := map[int]*pb.Int128{}
	for _, adjusted := range response.Adjusted {
		changes[int(adjusted.Event)] = adjusted.Change
	}
	controls := map[int]*pb.ControlChanges{}
	for _, control := range response.Controls {
		controls[int(control.Event)] = control.Changes
	}
	bookingTimes := map[int]uint64{}
	for _, booked := range response.Booked {
		bookingTimes[int(booked.Event)] = booked.Time
	}
	order := binary.LittleEndian
	for index := range events {
		record, text := response.Packed[index*eventBytes:], texts[index]
		outcome := pb.Outcome(order.Uint16(record[124:]))
		ledger, err := s.client.ledgerByNumber(ctx, order.Uint32(record[112:]), !tookEffect(outcome))
		if err != nil {
			return nil, err
		}
		events[index] = Event{
			ID:          decodeID(record),
			Debit:       decodeID(record[16:]),
			Credit:      decodeID(record[32:]),
			Amount:      ledger.decodeAmount(&pb.Uint128{Low: order.Uint64(record[48:]), High: order.Uint64(record[56:])}),
			Original:    decodeID(record[64:]),
			ReferenceID: decodeReferenceID(record[80:], text.GetReferenceText()),
			EffectiveAt: decodeTime(order.Uint64(record[96:])),
			BookedAt:    decodeTime(order.Uint64(record[104:])),
			Ledger:      ledger.Code,
			Code:        order.Uint16(record[120:]),
			Kind:        Kind(record[122]),
			Outcome:     decodeOutcome(outcome),
			TookEffect:  tookEffect(outcome),
			Reference:   text.GetReferenceText(),
			Description: text.GetDescription(),
			AdjustedBy:  ledger.decodeBalance(changes[index]),
			Controls:    ledger.decodeControls(controls[index]),
			Group:       response.Group,
			Position:    order.Uint64(response.Positions[8*index:]),
			before:      s.cursor,
			journalTime: order.Uint64(record[104:]),
		}
		if s.request.Entries {
			events[index].sides = response.Sides[index]
		}
		if bookingTime, ok := bookingTimes[index]; ok {
			events[index].BookedAt = decodeTime(bookingTime)
		}
		if text != nil {
			events[index].Metadata, events[index].ReplacesMetadata = NewMetadata(text.Metadata), text.ReplacesMetadata
			events[index].NewDescription, events[index].Redacted = text.NewDescription, text.Redacted
		}
		if events[index].EffectiveAt.IsZero() {
			events[index].EffectiveAt = events[index].BookedAt
		}
	}
	addEventDetails(events, response)
	return events, nil
}

// addEventDetails gives decoded events their ids, callers, flags, owners and annotations. EventOrigin in event.proto defines the ids.
func addEventDetails(events []Event, response *pb.SubscribeResponse) {
	callers := append([]string{""}, response.Callers...)
	for index := range events {
		event := &events[index]
		for _, origin := range response.Origins {
			if origin.Position > 0 && origin.Position <= event.Position {
				event.idSuffix = fmt.Sprintf("@%.*s", clusterIDPrefixLength, origin.ClusterId)
			}
		}
		event.EventID = fmt.Sprintf("%d:%d%s", event.Group, event.Position, event.idSuffix)
		if event.start = event.before[event.Group]; index > 0 {
			event.start = events[index-1].positionAfter()
		} else if event.start == nil {
			event.start = &pb.GroupPosition{Group: event.Group, Position: event.Position}
		}
		if event.Kind != KindCreateAccount && event.Kind != KindUpdateAccount {
			event.Flags = decodePackedFlags(event.Kind, response.Packed[index*eventBytes+123])
		}
		if len(response.AskedBy) == 2*len(events) {
			if number := int(binary.LittleEndian.Uint16(response.AskedBy[2*index:])); number < len(callers) {
				event.Caller = callers[number]
			}
		}
	}
	for _, owner := range response.Owners {
		if int(owner.Event) < len(events) {
			events[owner.Event].Owner = owner.Owner
		}
	}
	for _, annotation := range response.Annotations {
		if int(annotation.Event) < len(events) {
			events[annotation.Event].Annotation = decodeAnnotationRevision(annotation.Change)
		}
	}
}
