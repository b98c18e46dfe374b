// Tests client.js, and kills the leader: node failover.js DESCRIPTORS CA TOKEN_FILE LEADER_PID LEADER_URL URL...

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { createFileRegistry, fromBinary } from "@bufbuild/protobuf";
import { FileDescriptorSetSchema } from "@bufbuild/protobuf/wkt";
import { Code, ConnectError } from "@connectrpc/connect";
import { Client } from "./client.js";

const PATIENT_MS = 60_000;
const [descriptors, caFile, tokenFile, leaderPid, ...urls] = process.argv.slice(2);
const registry = createFileRegistry(fromBinary(FileDescriptorSetSchema, readFileSync(descriptors)));
const options = { registry, urls, ca: readFileSync(caFile), token: readFileSync(tokenFile, "utf8") };

const claimFor = (slot, count = 1) => ({ slot, ports: [{ ports: { case: "count", value: count } }] });
const reset = () => Promise.reject(new ConnectError("read ECONNRESET", Code.Aborted));

/** Returns a client that awaits `hook(response, request)` before it receives a response of this method. */
function connect(method, hook) {
  const interceptor = (next) => async (request) => {
    const response = await next(request);
    if (request.method.name === method) await hook(response, request);
    return response;
  };
  return Object.assign(new Client({ ...options, interceptors: [interceptor] }), { timeoutMs: PATIENT_MS });
}

const observer = connect();

async function eachSlotHasOneWinnerThroughAKilledLeader() {
  let lostGrant, onRenewal;
  const lease = await connect("KeepAlive", () => onRenewal?.()).lease(20_000);

  // The leader dies after its first grant, whose response is lost. The other calls are in flight.
  const killLeader = ({ message }) => {
    if (lostGrant || !message.created) return;
    lostGrant = message.allocation;
    process.kill(Number(leaderPid), "SIGKILL");
    return reset();
  };
  const replicas = [1, 2, 3].map(() => connect("Ensure", killLeader));
  const fill = async (_, index) => {
    const claim = { ...claimFor(`qwen-${index}`), lease: lease.id };
    const results = await Promise.all(replicas.map((replica) => replica.ensure(claim)));
    assert.equal(results.filter(({ created }) => created).length, 1);
    assert.equal(new Set(results.map(({ allocation }) => allocation.uid)).size, 1);
    return results[0].allocation.uid;
  };
  const uids = await Promise.all(Array.from({ length: 10 }, fill));
  assert.ok(uids.includes(lostGrant.uid));

  await Promise.race([new Promise((resolve) => (onRenewal = resolve)), lease.lost.then(assert.fail)]);
  const { allocations } = await observer.call("Allocator", "list", {});
  const listed = allocations.map(({ uid }) => uid);
  assert.deepEqual(listed, uids);

  await observer.call("Leases", "revoke", { id: lease.id });
  assert.match(await lease.lost, /has ended/);
}

async function abandonedGrantIsWithdrawn() {
  // The response is lost, and the retry is refused as if the access token had been revoked.
  const failures = [reset, () => Promise.reject(new ConnectError("revoked", Code.Unauthenticated))];
  const client = connect("Ensure", () => failures.shift()?.());

  await assert.rejects(client.ensure(claimFor("abandoned")), { outcome: "unknown" });
  assert.ok((await client.ensure(claimFor("abandoned"))).created);
}

async function expiredUidIsReplaced() {
  let ended;
  const client = connect("Ensure", async ({ message }, request) => {
    assert.ok(request.message.claims[0].knownRevision > 0n);
    if (ended) return;
    ended = message.allocation;
    const authority = { case: "token", value: ended.token };
    await observer.call("Allocator", "release", { name: ended.name, authority });
    await reset();
  });

  const { allocation, created } = await client.ensure(claimFor("expired"));
  assert.ok(created && allocation.uid !== ended.uid);
}

async function replacedClusterIsRefused() {
  const client = connect("ListMembers", ({ header, message }) => header.set("portwarden-replaced", message.clusterId));
  await client.call("Cluster", "listMembers", {});
  await assert.rejects(client.call("Allocator", "list", {}, { timeoutMs: 1000 }));
}

await eachSlotHasOneWinnerThroughAKilledLeader();
await abandonedGrantIsWithdrawn();
await expiredUidIsReplaced();
await assert.rejects(observer.ensure(claimFor("large", 100)), { reason: "CAPACITY" });
await replacedClusterIsRefused();
process.exit(0);
