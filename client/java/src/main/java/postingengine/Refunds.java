package postingengine;

import static postingengine.v1.TransferKind.TRANSFER_KIND_COMMIT;
import static postingengine.v1.TransferKind.TRANSFER_KIND_POST;
import static postingengine.v1.TransferKind.TRANSFER_KIND_RELEASE;

import java.math.BigDecimal;
import java.math.BigInteger;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.HashMap;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Queue;
import java.util.Set;
import java.util.UUID;
import java.util.function.IntConsumer;
import java.util.stream.IntStream;
import java.util.stream.Stream;
import postingengine.v1.TransferFlag;

/** Builds the chain that refunds part of an earlier chain. The Python client's refunds.py explains the method. */
public final class Refunds {
  /** Bounds the search for a label of {@code posting-engine pay}, which also counts recipients that get nothing. */
  private static final int SHARE_LABELS_MAX = 256;

  private Refunds() {}

  /**
   * Returns the reversals that refund an amount of a posted chain, for {@link PostingClient#postChain}.
   *
   * <p>If earlier reversals have left a leg too little for its share, the refund is in proportion to the remaining
   * amounts. {@code refundedBefore} must then be exact, and a retry fails instead of being replayed. The overload with
   * {@code earlierAttempt} avoids both.
   *
   * @param id the id of the first reversal, from which the other ids derive, so that a retry refunds once
   * @param chain the posts and commits, as {@link PostingClient#getChain} returns them. Releases are skipped.
   * @param amount a part of the money that entered the chain. Every leg is reversed in that proportion.
   * @param refundedBefore the sum of the chain's earlier refunds, which keeps rounding differences from adding up
   * @throws InvalidRequestException if the legs cannot be refunded, or the amount does not fit
   */
  public static List<Transfer> inProportion(
      UUID id, List<StoredTransfer> chain, BigDecimal amount, BigDecimal refundedBefore) {
    return inProportion(id, chain, amount, refundedBefore, null);
  }

  /**
   * Returns the reversals that refund an amount of a chain with earlier refunds or reversals. {@code refundedBefore} may be zero.
   *
   * @param earlierAttempt the result of {@link PostingClient#getChain} for {@code id}, read after {@code chain}. It is
   *     empty if the id is unused, and null if the id was not looked up.
   */
  public static List<Transfer> inProportion(UUID id, List<StoredTransfer> chain, BigDecimal amount,
      BigDecimal refundedBefore, List<StoredTransfer> earlierAttempt) {
    return build(id, chain, amount, refundedBefore, earlierAttempt, false);
  }

  /**
   * Returns the reversals that refund an amount of a posted chain from its last part backwards.
   *
   * <p>Use it for a payment from {@link PostingClient#postTo}, or for a purchase with one leg per instalment. An account
   * returns the money that it kept before the money that it passed on, so a merchant's fee is reversed last. The engine
   * refuses a refund that exceeds what is left of the payment. The arguments are those of {@code inProportion}.
   *
   * <p>If {@code refundedBefore} is zero, the refund continues after the earlier refunds that {@code chain} shows, so read
   * the chain for each refund. A retry that reads it again is replayed if you post the returned list unchanged. To change
   * or copy the list, pass {@code earlierAttempt}, because the retry otherwise gets a conflict.
   */
  public static List<Transfer> backwards(UUID id, List<StoredTransfer> chain, BigDecimal amount,
      BigDecimal refundedBefore, List<StoredTransfer> earlierAttempt) {
    if (earlierAttempt == null && refundedBefore != null && refundedBefore.signum() == 0) {
      List<StoredTransfer> legs = List.copyOf(chain);
      return new BackwardRefund(attempt -> build(id, legs, amount, refundedBefore, attempt, true));
    }
    return build(id, chain, amount, refundedBefore, earlierAttempt, true);
  }

  private static List<Transfer> build(UUID id, List<StoredTransfer> chain, BigDecimal amount,
      BigDecimal refundedBefore, List<StoredTransfer> earlierAttempt, boolean isBackward) {
    List<StoredTransfer> paid = chain.stream()
        .filter(leg -> leg.transfer().kind() != TRANSFER_KIND_RELEASE && !Condition.isCondition(leg.transfer())).toList();
    List<StoredTransfer> legs = sortByMoneyFlow(isBackward ? sortByDestination(paid) : paid);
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
    List<BigInteger> moved = legs.stream().map(leg -> leg.moved().unscaledValue()).toList();
    Flow flow = Flow.trace(originals, moved, moved);
    BigInteger rest = flow.total().subtract(before);
    if (refund.signum() == 0 || refund.compareTo(rest) > 0) {
      throw Fields.invalid("amount", "must be above zero and at most " + new BigDecimal(rest, scale), amount);
    }
    if (isBackward && before.signum() == 0 && legs.stream().anyMatch(leg -> leg.reversed() == null)) {
      throw Fields.invalid("legs", "must show their earlier refunds for a backward refund: read the chain again", originals);
    }
    List<BigInteger> remaining = subtract(moved,
        legs.stream().map(leg -> leg.reversed() == null ? BigInteger.ZERO : leg.reversed().unscaledValue()).toList());
    List<BigInteger> parts = divideRefund(flow, remaining, refund, before, earlierAttempt, isBackward);
    List<Transfer> reversals = new ArrayList<>();
    for (int index = legs.size() - 1; index >= 0; index--) { // An account gets its fee back before it returns the sale.
      Transfer original = originals.get(index);
      BigDecimal part = new BigDecimal(parts.get(index), scale);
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

  /** Rejects the id of a payment whose next leg has an id that marks a further source or part. */
  static void requireSingleLeg(UUID payment, List<StoredTransfer> chain) {
    chain.stream().map(StoredTransfer::transfer).dropWhile(leg -> !leg.id().equals(payment)).skip(1).findFirst()
        .ifPresent(next -> {
          Stream<String> labels = Stream.concat(Stream.of("source:1", "1", next.credit().toString()),
              IntStream.range(0, SHARE_LABELS_MAX).mapToObj(recipient -> "share:" + recipient));
          boolean isKeyedLeg = Ids.hasPlacementKey(payment) && Ids.idFor(payment, "1").equals(next.id());
          if (isKeyedLeg || labels.anyMatch(label -> Ids.ofLeg(payment, label).equals(next.id()))) {
            throw Fields.invalid("followed", "has several sources or parts: refund them all with "
                + "Refunds.inProportion, or post the newReversal of one leg", payment);
          }
        });
  }

  private static boolean isBalancing(Transfer leg) {
    return leg.flags().contains(TransferFlag.TRANSFER_FLAG_BALANCING_DEBIT)
        || leg.flags().contains(TransferFlag.TRANSFER_FLAG_BALANCING_CREDIT);
  }

  /** Puts the tranches of a payment from postTo back in the order of its destinations. */
  private static List<StoredTransfer> sortByDestination(List<StoredTransfer> legs) {
    Map<List<UUID>, Integer> firstIndexes = new HashMap<>();
    int[] ranks = new int[legs.size()];
    int[] tieBreaks = new int[legs.size()];
    for (int index = 0; index < legs.size(); index++) {
      Transfer leg = legs.get(index).transfer();
      Set<TransferFlag> flags = leg.flags();
      if (flags.contains(TransferFlag.TRANSFER_FLAG_BALANCING_CREDIT)) {
        ranks[index] = firstIndexes.merge(List.of(leg.debit(), leg.credit()), index, Math::min);
      } else if (flags.contains(TransferFlag.TRANSFER_FLAG_REMAINDER)
          && !isBalancing(leg) && index > 0 && isBalancing(legs.get(index - 1).transfer())) {
        ranks[index] = ranks[index - 1];
        tieBreaks[index] = legs.size() - index;
      } else {
        ranks[index] = index;
      }
    }
    Comparator<Integer> byRank = Comparator.comparingInt(index -> ranks[index]);
    return IntStream.range(0, legs.size()).boxed().sorted(byRank.thenComparingInt(index -> tieBreaks[index]))
        .map(legs::get).toList();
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

  /** Returns each leg's part in an earlier attempt, or none if no attempt was for this amount. */
  private static Optional<List<BigInteger>> repeatAttempt(Flow flow, BigInteger refund, List<StoredTransfer> earlierAttempt) {
    Map<UUID, BigInteger> sent = new HashMap<>();
    earlierAttempt.stream().map(StoredTransfer::transfer).forEach(leg -> leg.original()
        .ifPresent(original -> sent.put(original, leg.amount().orElse(BigDecimal.ZERO).unscaledValue())));
    List<BigInteger> parts = flow.legs().stream().map(leg -> sent.getOrDefault(leg.id(), BigInteger.ZERO)).toList();
    return Flow.trace(flow.legs(), parts, parts).total().equals(refund) ? Optional.of(parts) : Optional.empty();
  }

  /** Returns each leg's part of a refund. If too little remains, the parts are such that the engine refuses them. */
  private static List<BigInteger> divideRefund(Flow flow, List<BigInteger> remaining, BigInteger refund,
      BigInteger before, List<StoredTransfer> earlierAttempt, boolean isBackward) {
    List<BigInteger> parts = flow.distributeFurther(before, refund, isBackward);
    boolean fits = subtract(remaining, parts).stream().allMatch(left -> left.signum() >= 0);
    if (fits && before.signum() > 0) {
      return parts;
    }
    Optional<List<BigInteger>> repeated = repeatAttempt(flow, refund, earlierAttempt == null ? List.of() : earlierAttempt);
    if (repeated.isPresent()) {
      return repeated.get();
    }
    Flow remainingFlow = Flow.trace(flow.legs(), remaining, flow.fromOutside());
    BigInteger refunded = flow.total().subtract(remainingFlow.total());
    boolean isFirstAttempt = earlierAttempt != null || refunded.equals(before) || isBackward && before.signum() == 0;
    if (!isFirstAttempt || refund.compareTo(remainingFlow.total()) > 0) {
      return parts;
    }
    if (!isBackward && before.signum() == 0 && flow.distributeFurther(refunded, remainingFlow.total(), false).equals(remaining)) {
      return flow.distributeFurther(refunded, refund, false); // All earlier reversals were in proportion.
    }
    return isBackward || !fits ? remainingFlow.distribute(refund, isBackward) : parts;
  }

  private static List<BigInteger> subtract(List<BigInteger> amounts, List<BigInteger> parts) {
    return IntStream.range(0, amounts.size()).mapToObj(index -> amounts.get(index).subtract(parts.get(index))).toList();
  }

  /** Each leg's amount, divided into money that earlier legs brought and money from outside. */
  private record Flow(List<Transfer> legs, List<BigInteger> passedOn, List<BigInteger> fromOutside) {
    /** Traces the amounts. The bound keeps the fee of a reversed sale from counting as money from outside. */
    static Flow trace(List<Transfer> legs, List<BigInteger> amounts, List<BigInteger> fromOutsideMax) {
      Flow flow = new Flow(legs, new ArrayList<>(), new ArrayList<>());
      Map<UUID, BigInteger> received = new HashMap<>();
      for (int index = 0; index < legs.size(); index++) {
        Transfer leg = legs.get(index);
        BigInteger passedOn = amounts.get(index).min(received.getOrDefault(leg.debit(), BigInteger.ZERO));
        BigInteger fromOutside = amounts.get(index).subtract(passedOn).min(fromOutsideMax.get(index));
        received.merge(leg.debit(), passedOn.negate(), BigInteger::add);
        received.merge(leg.credit(), passedOn.add(fromOutside), BigInteger::add);
        flow.passedOn.add(passedOn);
        flow.fromOutside.add(fromOutside);
      }
      return flow;
    }

    BigInteger total() {
      return Shares.sum(fromOutside);
    }

    /** Returns how much of each leg is reversed after the given amount has been refunded in total. */
    List<BigInteger> distribute(BigInteger refund, boolean isBackward) {
      Pool outside = new Pool();
      outside.add(total(), refund);
      Map<UUID, Pool> pools = new HashMap<>();
      List<BigInteger> shares = new ArrayList<>();
      for (int index = 0; index < legs.size(); index++) {
        Pool debitPool = pools.computeIfAbsent(legs.get(index).debit(), account -> new Pool());
        Pool creditPool = pools.computeIfAbsent(legs.get(index).credit(), account -> new Pool());
        BigInteger share =
            outside.take(fromOutside.get(index), isBackward).add(debitPool.take(passedOn.get(index), isBackward));
        creditPool.add(passedOn.get(index).add(fromOutside.get(index)), share);
        shares.add(share);
      }
      return shares;
    }

    /** Returns how much of each leg a refund reverses after earlier refunds with the sum {@code before}. */
    List<BigInteger> distributeFurther(BigInteger before, BigInteger refund, boolean isBackward) {
      return subtract(distribute(before.add(refund), isBackward), distribute(before, isBackward));
    }
  }

  /** Money that later legs may take, and the part of it that is refunded. */
  private static final class Pool {
    private BigInteger amount = BigInteger.ZERO;
    private BigInteger refund = BigInteger.ZERO;

    void add(BigInteger addedAmount, BigInteger addedRefund) {
      amount = amount.add(addedAmount);
      refund = refund.add(addedRefund);
    }

    /** Removes a part of the money, and returns its share of the refund. A proportional share is rounded half up. */
    BigInteger take(BigInteger part, boolean isBackward) {
      BigInteger share = isBackward || part.signum() == 0
          ? part.add(refund).subtract(amount).max(BigInteger.ZERO)
          : refund.multiply(part).shiftLeft(1).add(amount).divide(amount.shiftLeft(1));
      add(part.negate(), share.negate());
      return share;
    }
  }
}
