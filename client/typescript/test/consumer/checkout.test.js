const checkout = require("./checkout.js");

test("a checkout completes, with a Date from outside of jest's sandbox", async () => {
  const date = structuredClone(new Date("2031-03-01"));
  expect(await checkout(require("posting-engine-client"), date)).toBe("paid");
}, 60_000);
