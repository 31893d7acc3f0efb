package postingengine;

import java.math.BigDecimal;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.UUID;
import postingengine.v1.Outcome;
import postingengine.v1.ReservationState;
import postingengine.v1.TransferFlag;
import postingengine.v1.TransferKind;

/**
 * Builds the chains that pay or reserve an amount from several accounts in order, and that end such a hold. The Python
 * client's sources.py explains the method.
 */
final class Sources {
  private Sources() {}

  /** Returns one leg per source, each of which states the whole amount. The engine determines their parts. */
  static List<Transfer> buildLegs(List<UUID> sources, Transfer payment) {
    if (Fields.required("sources", sources).isEmpty() || new HashSet<>(sources).size() < sources.size()) {
      throw Fields.invalid("sources", "must list one or more different accounts", sources);
    }
    List<Transfer> legs = new ArrayList<>();
    for (UUID source : sources) {
      Transfer leg = payment.asLeg(deriveId(payment.id(), legs.size()), source);
      leg = legs.size() < sources.size() - 1 ? leg.withFlag(TransferFlag.TRANSFER_FLAG_BALANCING_DEBIT) : leg;
      legs.add(legs.isEmpty() ? leg : leg.withFlag(TransferFlag.TRANSFER_FLAG_REMAINDER));
    }
    return legs;
  }

  /** A reservation and the amount to commit. Null commits all of it, and zero releases it. */
  private record Part(StoredTransfer reservation, BigDecimal amount) {
    boolean pays() {
      return amount == null || amount.signum() > 0;
    }

    Transfer toLeg(UUID id) {
      Transfer original = reservation.transfer();
      if (!pays()) {
        return original.newRelease(id);
      }
      return amount == null ? original.newCommit(id) : original.newCommit(id, amount);
    }
  }

  /** Returns a leg with the other sources of its payment. Every leg without REMAINDER starts a payment. */
  static List<StoredTransfer> selectPayment(List<StoredTransfer> chain, UUID anyLeg) {
    List<StoredTransfer> payment = new ArrayList<>();
    boolean isFound = false;
    for (StoredTransfer leg : chain) {
      if (!leg.transfer().flags().contains(TransferFlag.TRANSFER_FLAG_REMAINDER)) {
        if (isFound) {
          break;
        }
        payment.clear();
      }
      payment.add(leg);
      isFound |= leg.transfer().id().equals(anyLeg);
    }
    if (!isFound) {
      throw Fields.invalid("hold", "must be a leg of its chain", anyLeg);
    }
    return payment;
  }

  /** Returns whether a hold differs from its first state, so that an earlier attempt to end it may have other legs. */
  static boolean hasChanged(List<StoredTransfer> hold) {
    return hold.stream().anyMatch(leg -> leg.state() != ReservationState.RESERVATION_STATE_OPEN
        || leg.adjustedAmount() != null || leg.remaining().compareTo(leg.moved()) != 0);
  }

  /**
   * Returns the legs that commit an amount of a hold, or all of it if the amount is null, and release the rest.
   *
   * @param earlierAttempt the stored chain of the id, or empty. A retry repeats it, because the hold may have changed.
   */
  static List<Transfer> buildEnding(
      UUID id, List<StoredTransfer> hold, BigDecimal amount, List<StoredTransfer> earlierAttempt) {
    for (StoredTransfer leg : hold) {
      if (leg.transfer().kind() != TransferKind.TRANSFER_KIND_RESERVE) {
        throw Fields.invalid("hold", "must have only reservations as its legs", leg.transfer());
      }
    }
    if (amount != null) {
      Shares.toMinorUnits("amount", amount, hold.get(0).moved().scale()); // Subtracting from an extreme amount is slow.
    }
    List<Part> repeated = repeatParts(hold, amount, earlierAttempt);
    if (repeated.isEmpty() && (amount == null || amount.signum() > 0)) {
      Optional<Transfer> conflict = buildAmountConflict(hold, amount, earlierAttempt);
      if (conflict.isPresent()) {
        return List.of(conflict.get());
      }
    }
    List<Transfer> legs = new ArrayList<>();
    for (Part part : repeated.isEmpty() ? divide(hold, amount) : repeated) {
      legs.add(part.toLeg(deriveId(id, legs.size())));
    }
    return legs;
  }

  /** Returns the parts of an earlier attempt, or none if it was another request, with which this one must conflict. */
  private static List<Part> repeatParts(
      List<StoredTransfer> hold, BigDecimal amount, List<StoredTransfer> earlierAttempt) {
    Map<UUID, Transfer> earlierLegs = new HashMap<>();
    earlierAttempt.forEach(leg -> leg.transfer().original().ifPresent(id -> earlierLegs.put(id, leg.transfer())));
    List<Part> parts = new ArrayList<>();
    for (StoredTransfer leg : hold) {
      Transfer earlier = earlierLegs.get(leg.transfer().id());
      if (earlier != null) {
        boolean isRelease = earlier.kind() == TransferKind.TRANSFER_KIND_RELEASE;
        parts.add(new Part(leg, isRelease ? BigDecimal.ZERO : earlier.amount().orElse(null)));
      } else if (!hasEnded(leg)) {
        return List.of();
      }
    }
    if (parts.stream().anyMatch(part -> part.amount() == null)) {
      return amount == null ? parts : List.of();
    }
    BigDecimal total = parts.stream().map(Part::amount).reduce(BigDecimal.ZERO, BigDecimal::add);
    return amount != null && total.compareTo(amount) == 0 ? parts : List.of();
  }

  /**
   * Returns a posted commit of the earlier attempt with the new amount, if one had another amount. That transfer cannot
   * move money, and its conflict names the amount.
   */
  private static Optional<Transfer> buildAmountConflict(
      List<StoredTransfer> hold, BigDecimal amount, List<StoredTransfer> earlierAttempt) {
    for (StoredTransfer leg : earlierAttempt) {
      Transfer commit = leg.transfer();
      boolean isSameAmount =
          commit.amount().map(earlier -> amount != null && earlier.compareTo(amount) == 0).orElse(amount == null);
      boolean isCommit = commit.kind() == TransferKind.TRANSFER_KIND_COMMIT;
      if (isCommit && leg.outcome() == Outcome.OUTCOME_POSTED && !isSameAmount) {
        return hold.stream().filter(source -> commit.original().equals(Optional.of(source.transfer().id())))
            .findFirst().map(source -> new Part(source, amount).toLeg(commit.id()));
      }
    }
    return Optional.empty();
  }

  /**
   * Divides an amount among the sources, and omits those that have ended and need not pay. A source whose money has
   * expired or was released keeps its part, so that the engine refuses the commit instead of capturing less.
   */
  private static List<Part> divide(List<StoredTransfer> hold, BigDecimal amount) {
    int last = hold.size() - 1;
    while (last > 0 && getTotal(hold.get(last)).signum() == 0) {
      last--;
    }
    List<Part> parts = new ArrayList<>();
    BigDecimal unpaid = amount;
    for (StoredTransfer leg : hold) {
      BigDecimal committed = Objects.requireNonNullElse(leg.committed(), BigDecimal.ZERO);
      BigDecimal uncommitted = hasEnded(leg) ? getTotal(leg).subtract(committed) : leg.remaining();
      if (amount == null) {
        // A reservation without a state has no outcome yet, or was refused. It must not be taken for an empty one.
        boolean pays = uncommitted.signum() > 0 || leg.state() == ReservationState.RESERVATION_STATE_UNSPECIFIED;
        parts.add(new Part(leg, pays ? null : BigDecimal.ZERO));
      } else {
        BigDecimal part = parts.size() == last ? unpaid : unpaid.min(uncommitted);
        unpaid = unpaid.subtract(part);
        parts.add(new Part(leg, part));
      }
    }
    if (parts.stream().noneMatch(Part::pays)) {
      parts.set(last, new Part(hold.get(last), amount));
    }
    List<Part> needed = parts.stream().filter(part -> part.pays() || !hasEnded(part.reservation())).toList();
    return needed.isEmpty() ? List.of(parts.get(last)) : needed; // The engine reports how the hold has ended.
  }

  private static boolean hasEnded(StoredTransfer leg) {
    return leg.state() != ReservationState.RESERVATION_STATE_OPEN
        && leg.state() != ReservationState.RESERVATION_STATE_UNSPECIFIED;
  }

  private static BigDecimal getTotal(StoredTransfer leg) {
    return Objects.requireNonNullElse(leg.adjustedAmount(), leg.moved());
  }

  /** The first leg has the request's own id, so that getChain finds all legs by that id. */
  private static UUID deriveId(UUID id, int index) {
    return index == 0 ? id : Ids.ofLeg(id, "source:" + index);
  }
}
