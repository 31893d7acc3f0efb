package postingengine;

import io.grpc.MethodDescriptor;
import java.util.List;
import java.util.UUID;
import java.util.stream.IntStream;
import postingengine.v1.AnnotateTransfersRequest;
import postingengine.v1.AnnotateTransfersResponse;

/** One call that annotates or redacts transfers. Each attempt sends all changes, because a call fails as a whole. */
final class AnnotationCall implements Calls.Exchange<AnnotateTransfersRequest, AnnotateTransfersResponse, List<AnnotationResult>> {
  private final List<UUID> ids;
  private final AnnotateTransfersRequest request;
  private boolean mayHaveTakenEffect;

  AnnotationCall(List<AnnotationChange> changes) {
    ids = changes.stream().map(change -> change.id).toList();
    request = AnnotateTransfersRequest.newBuilder().addAllChanges(changes.stream().map(change -> change.fields.build()).toList()).build();
  }

  @Override
  public MethodDescriptor<AnnotateTransfersRequest, AnnotateTransfersResponse> method() {
    return Methods.ANNOTATE_TRANSFERS;
  }

  @Override
  public AnnotateTransfersRequest buildRequest(int attemptNumber) {
    return request;
  }

  @Override
  public List<AnnotationResult> readResponse(AnnotateTransfersResponse response) throws Fault {
    if (response.getResultsCount() != ids.size()) {
      mayHaveTakenEffect = true;
      throw Fault.ofMalformedResponse("does not have one result per change");
    }
    return IntStream.range(0, ids.size()).mapToObj(index -> AnnotationResult.decode(ids.get(index), response.getResults(index))).toList();
  }

  @Override
  public void recordFailure(Fault fault) {
    mayHaveTakenEffect |= !fault.hadNoEffect;
  }

  @Override
  public List<AnnotationResult> finishWith(Fault fault) {
    throw fault.toException(mayHaveTakenEffect ? ids : List.of());
  }
}
