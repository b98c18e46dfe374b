// Calls a node with connect-node: node grpc.js URL TOKEN_FILE DESCRIPTORS

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { createFileRegistry, fromBinary } from "@bufbuild/protobuf";
import { FileDescriptorSetSchema } from "@bufbuild/protobuf/wkt";
import { Code, createClient } from "@connectrpc/connect";
import { createGrpcTransport } from "@connectrpc/connect-node";

const [baseUrl, tokenFile, descriptors] = process.argv.slice(2);
const registry = createFileRegistry(fromBinary(FileDescriptorSetSchema, readFileSync(descriptors)));
const allocator = createClient(registry.getService("portwarden.v1.Allocator"), createGrpcTransport({ baseUrl }));
const options = { headers: { authorization: `Bearer ${readFileSync(tokenFile, "utf8")}` } };

const claim = { name: "a", uid: "u", ports: [{ ports: { case: "count", value: 1 } }] };
const [held] = (await allocator.allocate({ claims: [claim] }, options)).allocations;
assert.equal(held.ports[0].number, 40000);

const error = await allocator.allocate({ claims: [{ ...claim, uid: "other" }] }, options).catch((error) => error);
assert.equal(error.code, Code.AlreadyExists);
assert.ok(error.details.some(({ type }) => type === "google.rpc.ErrorInfo"));

for await (const { events } of allocator.watch({ fromRevision: held.token }, options)) {
  if (events.some(({ type }) => type === "allocated")) process.exit(0);
}
assert.fail("the watch has ended without the event");
