package postingengine;

import static postingengine.v1.TransferKind.TRANSFER_KIND_COMMIT;
import static postingengine.v1.TransferKind.TRANSFER_KIND_POST;
import static postingengine.v1.TransferKind.TRANSFER_KIND_RELEASE;

import java.math.BigDecimal;
import java.math.BigInteger;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Queue;
import java.util.Set;
import java.util.UUID;
import java.util.function.IntConsumer;
import java.util.stream.IntStream;

/** Builds the chain that refunds part of an earlier chain. The Python client's refunds.py explains the method. */
public final class Refunds {
  private Refunds() {}

  /**
   * Returns the reversals that refund an amount of a posted chain, for {@link PostingClient#postChain}.
   *
   * @param id the id of the first reversal, from which the other ids derive, so that a retry refunds once
   * @param chain the posts and commits, as {@link PostingClient#getChain} returns them. Releases are skipped.
   * @param amount a part of the money that entered the chain. Every leg is reversed in that proportion.
   * @param refundedBefore the sum of the chain's earlier refunds, which keeps rounding differences from adding up
   * @throws InvalidRequestException if the legs cannot be refunded, or the amount does not fit
   */
  public static List<Transfer> inProportion(
      UUID id, List<StoredTransfer> chain, BigDecimal amount, BigDecimal refundedBefore) {
    List<StoredTransfer> legs =
        sortByMoneyFlow(chain.stream().filter(leg -> leg.transfer().kind() != TRANSFER_KIND_RELEASE).toList());
    List<Transfer> originals = legs.stream().map(StoredTransfer::transfer).toList();
    if (originals.stream().map(Transfer::ledger).distinct().count() != 1
        || originals.stream().anyMatch(leg -> leg.kind() != TRANSFER_KIND_POST && leg.kind() != TRANSFER_KIND_COMMIT)) {
      throw Fields.invalid("legs", "must be one or more posts and commits of a single ledger", originals);
    }
    if (originals.stream().map(Transfer::id).distinct().count() < originals.size()) {
      throw Fields.invalid("legs", "must not contain a transfer twice", originals);
    }
    int scale = legs.get(0).moved().scale();
    BigInteger before = Shares.toMinorUnits("refunded_before", refundedBefore, scale);
    BigInteger refund = Shares.toMinorUnits("amount", amount, scale);
    List<BigInteger> fromOutside = listAmountsFromOutside(legs);
    BigInteger rest = Shares.sum(fromOutside).subtract(before);
    if (refund.signum() == 0 || refund.compareTo(rest) > 0) {
      throw Fields.invalid("amount", "must be above zero and at most " + new BigDecimal(rest, scale), amount);
    }
    List<BigInteger> earlierTotals = distribute(legs, fromOutside, before);
    List<BigInteger> newTotals = distribute(legs, fromOutside, before.add(refund));
    List<Transfer> reversals = new ArrayList<>();
    for (int index = legs.size() - 1; index >= 0; index--) { // An account gets its fee back before it returns the sale.
      Transfer original = originals.get(index);
      BigDecimal part = new BigDecimal(newTotals.get(index).subtract(earlierTotals.get(index)), scale);
      if (part.signum() > 0) {
        // Two small refunds may reverse different legs. Without a common id, both would post under one refund id.
        UUID reversalId = reversals.isEmpty() ? id : Ids.ofLeg(id, original.id().toString());
        Transfer reversal = original.newReversal(reversalId, part);
        reversals.add(original.referenceId().map(reversal::withReference)
            .orElseGet(() -> reversal.withReference(original.reference())));
      }
    }
    return reversals;
  }

  /** Moves each leg after the legs that credit its debit account. In a cycle, the earliest waiting leg goes first. */
  private static List<StoredTransfer> sortByMoneyFlow(List<StoredTransfer> legs) {
    Map<UUID, Integer> creditsLeft = new HashMap<>();
    Map<UUID, List<Integer>> waiting = new HashMap<>();
    Set<Integer> order = new LinkedHashSet<>();
    IntConsumer place = first -> {
      Queue<Integer> ready = new ArrayDeque<>(List.of(first));
      while (!ready.isEmpty()) {
        int index = ready.remove();
        UUID credit = legs.get(index).transfer().credit();
        if (order.add(index) && creditsLeft.merge(credit, -1, Integer::sum) == 0) {
          ready.addAll(waiting.getOrDefault(credit, List.of()));
        }
      }
    };
    legs.forEach(leg -> creditsLeft.merge(leg.transfer().credit(), 1, Integer::sum));
    for (int index = 0; index < legs.size(); index++) {
      UUID debit = legs.get(index).transfer().debit();
      if (creditsLeft.getOrDefault(debit, 0) > 0) {
        waiting.computeIfAbsent(debit, account -> new ArrayList<>()).add(index);
      } else {
        place.accept(index);
      }
    }
    IntStream.range(0, legs.size()).forEach(place);
    return order.stream().map(legs::get).toList();
  }

  /** Returns the part of each leg that its debit account had not received from earlier legs. */
  private static List<BigInteger> listAmountsFromOutside(List<StoredTransfer> legs) {
    Map<UUID, BigInteger> received = new HashMap<>();
    List<BigInteger> fromOutside = new ArrayList<>();
    for (StoredTransfer leg : legs) {
      BigInteger moved = leg.moved().unscaledValue();
      BigInteger passedOn = moved.min(received.getOrDefault(leg.transfer().debit(), BigInteger.ZERO));
      received.merge(leg.transfer().debit(), passedOn.negate(), BigInteger::add);
      received.merge(leg.transfer().credit(), moved, BigInteger::add);
      fromOutside.add(moved.subtract(passedOn));
    }
    return fromOutside;
  }

  /** Returns how much of each leg is reversed after the given amount has been refunded in total. */
  private static List<BigInteger> distribute(List<StoredTransfer> legs, List<BigInteger> fromOutside, BigInteger refund) {
    Pool outside = new Pool();
    outside.add(Shares.sum(fromOutside), refund);
    Map<UUID, Pool> pools = new HashMap<>();
    List<BigInteger> shares = new ArrayList<>();
    for (StoredTransfer leg : legs) {
      BigInteger moved = leg.moved().unscaledValue();
      BigInteger outsideAmount = fromOutside.get(shares.size());
      Pool debitPool = pools.computeIfAbsent(leg.transfer().debit(), account -> new Pool());
      BigInteger share = outside.take(outsideAmount).add(debitPool.take(moved.subtract(outsideAmount)));
      pools.computeIfAbsent(leg.transfer().credit(), account -> new Pool()).add(moved, share);
      shares.add(share);
    }
    return shares;
  }

  /** Money that later legs may take, and the part of it that is refunded. */
  private static final class Pool {
    private BigInteger amount = BigInteger.ZERO;
    private BigInteger refund = BigInteger.ZERO;

    void add(BigInteger addedAmount, BigInteger addedRefund) {
      amount = amount.add(addedAmount);
      refund = refund.add(addedRefund);
    }

    /** Removes a part of the money, and returns its share of the refund, rounded half up. */
    BigInteger take(BigInteger part) {
      BigInteger share =
          part.signum() == 0 ? part : refund.multiply(part).shiftLeft(1).add(amount).divide(amount.shiftLeft(1));
      add(part.negate(), share.negate());
      return share;
    }
  }
}
