package postingengine;

import postingengine.v1.PaymentResult;

/**
 * The response to one payment of {@link PostingClient#postPayments}.
 *
 * @param result the outcome, the amount and the legs, or null if the payment has no outcome
 * @param error the reason that the payment did not take effect or has an unknown outcome, or null after a success
 */
public record PaymentResponse(PaymentResult result, PostingException error) {
  /** Returns the result if the payment took effect, or would in a dry run. Otherwise throws the error. */
  public PaymentResult orThrow() {
    if (error != null) {
      throw error;
    }
    return result;
  }
}
