package postingengine

// This file sends the reads of several callers in one frame. The Python client's read_frames.py gives the format.

import (
	"encoding/binary"
	"io"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	pb "postingengine/v1"
)

const (
	servicePath         = "/postingengine.v1.PostingService/"
	frameReadsMax       = 120
	frameRequestSizeMax = 1024
	resultContinued     = uint64(1) << 62
	resultFailed        = uint64(1) << 63
)

var readMethodNumbers = map[string]byte{
	servicePath + "GetAccounts": 0, servicePath + "GetTransfers": 1, servicePath + "GetBalanceAt": 3,
	servicePath + "ListTransfers": 4, servicePath + "ListEntries": 5, servicePath + "ListAccounts": 6,
	servicePath + "GetChain": 8, servicePath + "ListAccountChanges": 9,
}

// frameCodec passes frames through gRPC unchanged.
type frameCodec struct{}

func (frameCodec) Name() string                      { return "proto" }
func (frameCodec) Marshal(frame any) ([]byte, error) { return frame.([]byte), nil }
func (frameCodec) Unmarshal(data []byte, frame any) error {
	*frame.(*[]byte) = append([]byte(nil), data...)
	return nil
}

// encodeShareableRead returns nil if a frame cannot carry the request.
func encodeShareableRead(method string, request proto.Message) []byte {
	if _, isRead := readMethodNumbers[method]; isRead {
		if encoded, err := proto.Marshal(request); err == nil && len(encoded) <= frameRequestSizeMax {
			return encoded
		}
	}
	return nil
}

// sendSharedReads returns as soon as the router has accepted the call, so that a slow read delays no later read.
func sendSharedReads(key queueKey, batch []*sharedRequest) {
	ctx, cancel := key.newContext()
	description := &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}
	stream, err := key.connection.NewStream(ctx, description, servicePath+"StreamReads", grpc.ForceCodec(frameCodec{}))
	if err == nil { // RecvMsg reports a failure of these steps.
		_ = stream.SendMsg(encodeFrame(readMethodNumbers[key.method], batch))
		_ = stream.CloseSend()
		_, _ = stream.Header()
	}
	go func() {
		defer cancel()
		for pieces := []byte(nil); err == nil; {
			var frame []byte
			if err = stream.RecvMsg(&frame); err == nil {
				pieces, err = deliverFrame(frame, pieces, batch)
			}
		}
		if err == io.EOF {
			err = new(fault) // A router that is stopping may leave reads without a result.
		}
		for _, request := range batch {
			if request != nil {
				request.fail(*faultFromError(err))
			}
		}
	}()
}

func encodeFrame(method byte, batch []*sharedRequest) []byte {
	order := binary.LittleEndian
	frame := order.AppendUint32(order.AppendUint64([]byte{method}, 0), uint32(len(batch)))
	var sizes, reads []byte
	for _, request := range batch {
		timeoutMs := time.Until(request.deadline).Milliseconds()
		if timeoutMs < 0 {
			timeoutMs = 0
		}
		frame = order.AppendUint32(frame, uint32(timeoutMs))
		sizes, reads = order.AppendUint32(sizes, uint32(len(request.read))), append(reads, request.read...)
	}
	return append(append(frame, sizes...), reads...)
}

// deliverFrame passes on the results of a frame, and sets their requests in batch to nil. It takes and returns the
// pieces of a large result that is not complete yet.
func deliverFrame(frame, pieces []byte, batch []*sharedRequest) ([]byte, error) {
	order := binary.LittleEndian
	if len(frame) < 4 || uint64(len(frame)) < 4+12*uint64(order.Uint32(frame)) {
		return nil, malformed("has a truncated frame of reads")
	}
	count := int(order.Uint32(frame))
	results := frame[4+12*count:]
	for index := 0; index < count; index++ {
		tag, size := order.Uint64(frame[4+8*index:]), order.Uint32(frame[4+8*count+4*index:])
		number := tag &^ (resultContinued | resultFailed)
		if size > uint32(len(results)) || len(pieces) > messageBytesMax || number >= uint64(len(batch)) || batch[number] == nil {
			return nil, malformed("has a damaged frame of reads")
		}
		pieces, results = append(pieces, results[:size]...), results[size:]
		switch {
		case tag&resultContinued != 0:
			continue
		case tag&resultFailed == 0:
			batch[number].done <- sharedResponse{read: pieces}
		case len(pieces) > 0:
			batch[number].done <- sharedResponse{fault: decodeFault(pieces)}
		default:
			batch[number].fail(fault{})
		}
		batch[number], pieces = nil, nil
	}
	return pieces, nil
}

// decodeFault parses a status as the field of an ItemFault, because proto.Unmarshal rejects older releases of Status.
func decodeFault(status []byte) *fault {
	var item pb.ItemFault
	if proto.Unmarshal(protowire.AppendBytes(protowire.AppendTag(nil, 2, protowire.BytesType), status), &item) != nil {
		return malformed("has unreadable error details")
	}
	return faultFromStatus(item.Status)
}
