// A client for Node.js. The numbers in the comments are the tasks of docs/guides/grpc.md.

import { randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import { Code, ConnectError, createClient } from "@connectrpc/connect";
import { createGrpcTransport } from "@connectrpc/connect-node";

const ATTEMPT_TIMEOUT_MS = 3000;
const RETRY_DELAY_MS = 100;
const WITHDRAWAL_TIMEOUT_MS = 600_000;

const TRANSIENT_REASONS = ["NOT_READY", "NOT_LEADER", "NOT_EXECUTED", "OVERLOADED", "PORTS_CLOSING"];
const REFUSAL_CODES = [
  Code.InvalidArgument,
  Code.NotFound,
  Code.AlreadyExists,
  Code.FailedPrecondition,
  Code.OutOfRange,
  Code.PermissionDenied,
  Code.Unauthenticated,
];

export class Client {
  #options;
  #transports;
  #current = 0;
  #revision = 0n;
  #replaced = new Set();
  #withdrawals = new Map();
  timeoutMs = 10_000;

  /** `options` has a `registry` of the proto files, the nodes' `urls`, `ca`, `token` and optional `interceptors`. */
  constructor(options) {
    const { urls, ca, interceptors } = options;
    this.#options = options;
    this.#transports = urls.map((baseUrl) => createGrpcTransport({ baseUrl, interceptors, nodeOptions: { ca } }));
  }

  /** Calls an idempotent method. An error has an `outcome`: "refused", "not done" or "unknown". */
  async call(service, method, request, { timeoutMs = this.timeoutMs, onUnknown } = {}) {
    const deadline = performance.now() + timeoutMs;
    let wasUnknown = false;

    // 3. Fail over.
    for (;;) {
      const node = this.#current;
      try {
        return await this.#attempt(node, service, method, request, deadline);
      } catch (error) {
        if (error.outcome === "unknown") {
          wasUnknown = true;
          onUnknown?.();
        }
        if (error.outcome !== "refused") this.#current = (node + 1) % this.#transports.length;

        const delayMs = (error.delayMs ?? RETRY_DELAY_MS) * (1 + Math.random());
        if (error.outcome === "refused" || performance.now() + delayMs >= deadline) {
          if (wasUnknown && error.reason !== "UID_EXPIRED") error.outcome = "unknown";
          throw error;
        }
        await sleep(delayMs);
      }
    }
  }

  async #attempt(node, service, method, request, deadline) {
    const { registry, token } = this.#options;
    const stub = createClient(registry.getService(`portwarden.v1.${service}`), this.#transports[node]);
    const timeoutMs = Math.max(1, Math.min(ATTEMPT_TIMEOUT_MS, Math.ceil(deadline - performance.now())));

    // 1. Authenticate, and 9. refuse a replaced cluster.
    const headers = { authorization: `Bearer ${token}`, "portwarden-replaced": [...this.#replaced].join(",") };
    const onHeader = (received) => {
      for (const id of received.get("portwarden-replaced")?.split(",") ?? []) this.#replaced.add(id.trim());
    };

    try {
      const response = await stub[method](request, { headers, onHeader, timeoutMs });
      this.#recordRevision(response.revision ?? 0n);
      return response;
    } catch (cause) {
      const error = ConnectError.from(cause);
      onHeader(error.metadata);
      throw decode(error, registry);
    }
  }

  #recordRevision(revision) {
    if (revision > this.#revision) this.#revision = revision;
  }

  /** 6. Returns `{ allocation, created }` for a claim that has a slot, and neither a name nor a uid. */
  async ensure(claim) {
    await this.#withdrawals.get(claim.slot);
    if (this.#revision === 0n) await this.call("Allocator", "list", { pageSize: 1 });

    try {
      return await this.#ensureWithNewUid(claim);
    } catch (error) {
      if (error.reason !== "UID_EXPIRED") throw error;
      this.#recordRevision(BigInt(error.facts.revision));
      return await this.#ensureWithNewUid(claim);
    }
  }

  async #ensureWithNewUid(claim) {
    // 4. Choose a uid, and 5. send the known revision.
    const uid = randomUUID();
    const id = { name: `${claim.slot}.${uid.slice(0, 8)}`, uid };
    const request = { claims: [{ ...claim, ...id, knownRevision: this.#revision }] };

    let response;
    let wasUnknown = false;
    try {
      response = await this.call("Allocator", "ensure", request, { onUnknown: () => (wasUnknown = true) });
      return response;
    } finally {
      if (wasUnknown && !response?.created) this.#withdraw(claim.slot, id);
    }
  }

  /** 7. Withdraws a request in the background. */
  #withdraw(slot, id) {
    const cancel = this.call("Queue", "cancel", { claims: [id] }, { timeoutMs: WITHDRAWAL_TIMEOUT_MS });
    const done = cancel.catch((error) => console.warn(`cannot withdraw ${id.name}: ${error.message}`));
    const earlier = this.#withdrawals.get(slot);
    this.#withdrawals.set(slot, earlier?.then(() => done) ?? done);
  }

  /** 8. Returns the `id` of a new lease, and renews it. The promise `lost` resolves once it may have ended. */
  async lease(ttlMs) {
    const sentAt = performance.now();
    const { lease } = await this.call("Leases", "grant", { ttlMs: BigInt(ttlMs) });
    return { id: lease.id, lost: this.#keepAlive(lease.id, sentAt, ttlMs) };
  }

  async #keepAlive(id, sentAt, ttlMs) {
    while (ttlMs > 0) {
      const validUntil = sentAt + ttlMs;
      await sleep(Math.max(0, sentAt + ttlMs / 3 - performance.now()));

      sentAt = performance.now();
      try {
        const { renewals } = await this.call("Leases", "keepAlive", { ids: [id] }, { timeoutMs: validUntil - sentAt });
        ttlMs = Number(renewals[0].ttlMs);
      } catch (error) {
        return `cannot renew lease ${id}: ${error.message}`;
      }
    }
    return `lease ${id} has ended`;
  }
}

/** 2. Adds the `outcome` and the decoded details to an error. */
function decode(error, registry) {
  const details = (name) => error.findDetails(registry.getMessage(`google.rpc.${name}`));
  const { reason, metadata: facts } = details("ErrorInfo").find(({ domain }) => domain === "portwarden") ?? {};
  const delay = details("RetryInfo")[0]?.retryDelay;
  const delayMs = delay && Number(delay.seconds) * 1000 + delay.nanos / 1e6;
  const isListed = registry.getEnum("portwarden.v1.Error.Reason").values.some(({ name }) => name === reason);

  let outcome = "unknown";
  if ((TRANSIENT_REASONS.includes(reason) && !facts.kept_for) || error.code === Code.Unimplemented) {
    outcome = "not done";
  } else if ((isListed && reason !== "OUTCOME_UNKNOWN") || REFUSAL_CODES.includes(error.code)) {
    outcome = "refused";
  }
  // Concurrent calls on a broken connection can share one error, so each call gets a copy.
  return Object.assign(new Error(error.message), { code: error.code, outcome, reason, facts, delayMs });
}
