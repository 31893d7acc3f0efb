/**
 * The Java client of the posting engine, a double-entry ledger server. Start with {@link postingengine.PostingClient}.
 *
 * <p>Ids are UUIDs, ledgers are codes such as "EUR", and amounts are exact {@code BigDecimal} values in major units.
 */
package postingengine;
