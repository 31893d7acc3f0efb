import { Fault, idOfName, newId, PostingClient } from "posting-engine-client";

import checkout from "./checkout.js";

checkout({ Fault, idOfName, newId, PostingClient }).then(console.log);
