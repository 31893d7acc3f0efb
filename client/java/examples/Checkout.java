import java.math.BigDecimal;
import java.time.Duration;
import postingengine.Ids;
import postingengine.PostingClient;
import postingengine.Transfer;

/** Reserves 30.00 EUR of Alice's money for an order, and charges 24.90 EUR when the order ships. */
public class Checkout {
  public static void main(String[] routers) {
    // After an exception, running the program again is safe, because it sends the same ids.
    try (PostingClient client = PostingClient.builder(routers).build()) {
      Transfer hold = Transfer.of(
          Ids.ofName("java-order-1:hold"), Ids.ofName("java-alice"), Ids.ofName("java-shop"), "30.00", "EUR");
      client.reserve(hold, Duration.ofHours(1));
      client.commit(Ids.ofName("java-order-1:charge"), hold, new BigDecimal("24.90"));
      System.out.println("the shop has " + client.getAccount(Ids.ofName("java-shop")).orElseThrow().balance());
    }
  }
}
