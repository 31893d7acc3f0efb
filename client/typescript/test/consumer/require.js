require("./checkout.js")(require("posting-engine-client")).then(console.log);
