// Uses the client as a service would. The caller passes the package, so that each way of loading it runs this code.

const assert = require("node:assert/strict");

module.exports = async function checkout({ Fault, idOfName, newId, PostingClient }, effectiveAt = new Date("2031-03-01")) {
  const client = new PostingClient(process.env.POSTING_ENGINE, { timeoutMs: 60_000 });
  try {
    const [debit, credit] = [newId(), idOfName(`shop ${newId()}`)];
    await client.createAccounts([{ id: debit, ledger: 1 }, { id: credit, ledger: 1 }]);
    // Both halves of the amount are above 2^53, so they are rounded if protobufjs cannot load its 64-bit integers.
    const payment = { id: newId(), debit, credit, amount: 2n ** 120n + 2n ** 64n + 2n ** 60n + 1n, ledger: 1, effectiveAt };
    assert.equal((await client.post(payment)).outcome, "POSTED");
    assert.equal((await client.balances([debit]))[0].posted, -payment.amount);
    assert.equal((await client.transfers([payment.id]))[0].effectiveAt.getTime(), effectiveAt.getTime());
    await assert.rejects(client.account(newId()), (error) => error instanceof Fault && error.reason === "ACCOUNT_NOT_FOUND");
    return "paid";
  } finally {
    client.close();
  }
};
