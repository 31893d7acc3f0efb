// Compiles the .proto files into src/schema.json. The client imports that file instead of reading .proto files at run
// time, because a bundler includes only what is imported.

import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { fileURLToPath } from "node:url";

import protobuf from "protobufjs";

const folder = fileURLToPath(new URL(".", import.meta.url));
const root = new protobuf.Root();
root.resolvePath = (_, file) => join(folder, file.startsWith("google/") ? "proto" : "../../proto", file);
root.loadSync(["google/rpc/status.proto", "google/rpc/error_details.proto", "postingengine/v1/posting_service.proto"]);
root.loadSync("postingengine/v1/admin_service.proto");
writeFileSync(join(folder, "src/schema.json"), JSON.stringify(root.toJSON()));
