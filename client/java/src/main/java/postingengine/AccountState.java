package postingengine;

import java.math.BigDecimal;
import java.time.Instant;
import postingengine.v1.Balances;

/**
 * An account with its balances at the time of a read.
 *
 * @param version increases by one with each update of the account's settings
 * @param balance the posted credits minus the posted debits
 * @param available the amount that can be spent, after reservations and including the overdraft limit
 * @param redacted whether the name, description and metadata of this closed account were removed
 */
public record AccountState(
    Account account,
    long version,
    Instant createdAt,
    BigDecimal balance,
    BigDecimal available,
    BigDecimal debitsPosted,
    BigDecimal creditsPosted,
    BigDecimal debitsReserved,
    BigDecimal creditsReserved,
    boolean redacted) {

  /** Creates the state of an account that is not redacted. */
  public AccountState(Account account, long version, Instant createdAt, BigDecimal balance, BigDecimal available,
      BigDecimal debitsPosted, BigDecimal creditsPosted, BigDecimal debitsReserved, BigDecimal creditsReserved) {
    this(account, version, createdAt, balance, available, debitsPosted, creditsPosted, debitsReserved, creditsReserved,
        false);
  }

  static AccountState decode(postingengine.v1.AccountState state, Ledger ledger) {
    Balances balances = state.getBalances();
    return new AccountState(
        Account.decode(state.getAccount(), ledger),
        Integer.toUnsignedLong(state.getVersion()),
        Fields.decodeTime(state.getCreatedAt()),
        ledger.decode(balances.getBalance()),
        ledger.decode(balances.getAvailable()),
        ledger.decode(balances.getDebitsPosted()),
        ledger.decode(balances.getCreditsPosted()),
        ledger.decode(balances.getDebitsReserved()),
        ledger.decode(balances.getCreditsReserved()),
        state.getRedacted());
  }
}
