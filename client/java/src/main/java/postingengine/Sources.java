package postingengine;

import java.math.BigDecimal;
import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.UUID;
import postingengine.v1.TransferFlag;
import postingengine.v1.TransferKind;

/** Builds the chains that pay or reserve an amount from several accounts in order, and that end such a hold. */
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

  /**
   * Returns the legs that commit an amount of a hold, or all of it if the amount is null, and release the rest. They
   * depend only on the amounts that were first reserved, so a retry has the same legs.
   */
  static List<Transfer> buildEnding(UUID id, List<StoredTransfer> hold, BigDecimal amount) {
    List<Transfer> legs = new ArrayList<>();
    BigDecimal unpaid = amount == null ? BigDecimal.ZERO : amount;
    for (StoredTransfer stored : hold) {
      Transfer reservation = stored.transfer();
      if (reservation.kind() != TransferKind.TRANSFER_KIND_RESERVE) {
        throw Fields.invalid("hold", "must have only reservations as its legs", reservation);
      }
      Shares.toMinorUnits("amount", unpaid, stored.moved().scale()); // Subtracting from an extreme amount is very slow.
      UUID legId = deriveId(id, legs.size());
      BigDecimal part = legs.size() == hold.size() - 1 ? unpaid : unpaid.min(stored.moved());
      unpaid = unpaid.subtract(part);
      if (amount == null && stored.moved().signum() > 0) {
        legs.add(reservation.newCommit(legId));
      } else {
        legs.add(part.signum() > 0 ? reservation.newCommit(legId, part) : reservation.newRelease(legId));
      }
    }
    return legs;
  }

  /** The first leg has the request's own id, so that getChain finds all legs by that id. */
  private static UUID deriveId(UUID id, int index) {
    return index == 0 ? id : Ids.ofLeg(id, "source:" + index);
  }
}
