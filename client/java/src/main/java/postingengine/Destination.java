package postingengine;

import java.math.BigDecimal;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import java.util.UUID;
import postingengine.v1.AccountFlag;
import postingengine.v1.TransferFlag;

/**
 * An account that receives a part of a payment from {@link PostingClient#postTo}.
 *
 * @param cap the most that the account receives, whatever its balance is. If it is null, the account receives at most
 *     its debt, or the rest if it is the last destination.
 */
public record Destination(UUID account, BigDecimal cap) {
  /** Keeps the legs of a payment within one chain, in any order of debts and caps. */
  private static final int DESTINATIONS_MAX = 100;
  /** The most legs of a posted payment in tranches. The servers have the same limit. */
  private static final int TRANCHE_LEGS_MAX = 300;
  private static final int SCALE_MAX = 38;

  /** Creates a destination without a cap. */
  public Destination(UUID account) {
    this(account, null);
  }

  /** Rejects a new payment that would overpay a debt, as far as the caller may read the accounts. */
  static void checkDebts(PostingClient client, List<Destination> destinations, UUID payment) {
    List<UUID> debts = destinations.subList(0, destinations.size() - 1).stream()
        .filter(destination -> destination.cap == null).map(Destination::account).toList();
    Optional<Account> overpaid = Optional.empty();
    try {
      if (!debts.isEmpty()) {
        overpaid = client.getAccounts(debts).stream().flatMap(Optional::stream).map(AccountState::account)
            .filter(Destination::isFilledBeyondZero).findFirst();
      }
      if (overpaid.isEmpty() || client.getTransfer(payment).isPresent()) {
        return; // A retry must be replayed, even if the account has got its maximum since the first attempt.
      }
    } catch (NotAllowedException error) {
      if (overpaid.isEmpty()) {
        return;
      }
    }
    throw Fields.invalid("destinations", "must give a cap to an account with a maximum balance or an overdraft limit on "
        + "credits, because it would receive more than its debt", overpaid.get().id());
  }

  private static boolean isFilledBeyondZero(Account account) {
    boolean limitsCredits = account.flags().contains(AccountFlag.ACCOUNT_FLAG_CREDITS_MUST_NOT_EXCEED_DEBITS);
    return account.balanceMax().isPresent() || limitsCredits && account.overdraftLimit().signum() > 0;
  }

  /** Returns the legs that the servers build for a payment: its tranches if they fit, or else one per destination. */
  static List<Transfer> buildLegs(List<Destination> destinations, Transfer payment) {
    List<Transfer> legs = buildTranches(destinations, payment);
    return legs.size() <= TRANCHE_LEGS_MAX ? legs : fillWithCappedRemainders(destinations, payment);
  }

  /** Returns the legs of a payment in tranches. The Python client's destinations.py explains the method. */
  static List<Transfer> buildTranches(List<Destination> destinations, Transfer payment) {
    check(destinations, payment.debit());
    BigDecimal unassigned = checkAmount("amount", payment.amount().orElse(null));
    if (unassigned.signum() == 0) {
      throw Fields.invalid("amount", "must be above zero", unassigned);
    }
    List<UUID> debts = new ArrayList<>();
    List<Transfer> legs = new ArrayList<>();
    int plainCount = 0;
    for (Destination destination : destinations) {
      if (destination.cap == null && destination != destinations.get(destinations.size() - 1)) {
        debts.add(destination.account);
        continue;
      }
      BigDecimal part = destination.cap == null ? unassigned : unassigned.min(checkAmount("cap", destination.cap));
      unassigned = unassigned.subtract(part);
      if (part.signum() > 0) {
        legs.addAll(plainCount, buildTranche(payment, part, debts, destination.account));
        plainCount += debts.isEmpty() ? 1 : 0;
      }
    }
    return deriveIds(legs, payment);
  }

  /** Returns at most one leg per destination. A cap that follows a debt is a REMAINDER leg with the cap as its amount. */
  private static List<Transfer> fillWithCappedRemainders(List<Destination> destinations, Transfer payment) {
    List<Transfer> legs = new ArrayList<>();
    BigDecimal unassigned = checkAmount("amount", payment.amount().orElse(null));
    boolean followsDebt = false;
    for (Destination destination : destinations) {
      BigDecimal part = destination.cap == null ? unassigned : unassigned.min(checkAmount("cap", destination.cap));
      if (part.signum() > 0) {
        boolean isDebt = destination.cap == null && destination != destinations.get(destinations.size() - 1);
        Transfer leg = payment.asPart(destination.account, part);
        leg = followsDebt ? leg.withFlag(TransferFlag.TRANSFER_FLAG_REMAINDER) : leg;
        legs.add(isDebt ? leg.withFlag(TransferFlag.TRANSFER_FLAG_BALANCING_CREDIT) : leg);
        followsDebt |= isDebt;
        unassigned = followsDebt ? unassigned : unassigned.subtract(part);
      }
    }
    return deriveIds(legs, payment);
  }

  private static List<Transfer> deriveIds(List<Transfer> legs, Transfer payment) {
    for (int index = 1; index < legs.size(); index++) {
      legs.set(index, legs.get(index).asLeg(Ids.ofLeg(payment.id(), String.valueOf(index)), payment.debit()));
    }
    return legs;
  }

  private static void check(List<Destination> destinations, UUID debit) {
    if (Fields.required("destinations", destinations).isEmpty() || destinations.size() > DESTINATIONS_MAX) {
      throw Fields.invalid("destinations", "must list 1 to " + DESTINATIONS_MAX + " accounts", destinations.size());
    }
    List<UUID> accounts = destinations.stream().map(item -> Fields.required("destinations", item).account).toList();
    if (accounts.stream().filter(account -> !debit.equals(account)).distinct().count() < accounts.size()) {
      throw Fields.invalid("destinations", "must differ from each other and from the debit account", accounts);
    }
    Destination last = destinations.get(destinations.size() - 1);
    if (last.cap != null) {
      throw Fields.invalid("destinations", "must end with an account without a cap, which receives the rest", last);
    }
  }

  /** Rejects an amount that no ledger accepts, because subtracting an extreme amount is slow. */
  private static BigDecimal checkAmount(String field, BigDecimal amount) {
    int scale = Fields.required(field, amount).stripTrailingZeros().scale();
    Shares.toMinorUnits(field, amount, Math.max(0, Math.min(scale, SCALE_MAX)));
    return amount.stripTrailingZeros();
  }

  private static List<Transfer> buildTranche(Transfer payment, BigDecimal amount, List<UUID> debts, UUID lastAccount) {
    List<Transfer> legs = new ArrayList<>();
    Transfer template = payment;
    for (UUID debt : debts) {
      legs.add(template.asPart(debt, amount).withFlag(TransferFlag.TRANSFER_FLAG_BALANCING_CREDIT));
      template = payment.withFlag(TransferFlag.TRANSFER_FLAG_REMAINDER);
    }
    legs.add(template.asPart(lastAccount, amount));
    return legs;
  }
}
