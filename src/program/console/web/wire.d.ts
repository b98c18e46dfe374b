// The JSON that the gateway receives and sends. Only tsc reads this file: `.ci/run lint_javascript`.
//
// The types in `#proto` are generated from the proto files, and all their fields are optional. This file marks the
// fields that a node always sets.

import type * as allocator from "#proto/allocator";
import type * as cluster from "#proto/cluster";
import type * as history from "#proto/history";
import type * as queue from "#proto/queue";
import type * as types from "#proto/types";
import type * as workers from "#proto/workers";

/** The message `T` with the fields `Always`, and with narrower types for the fields in `Nested`. */
type Sent<T, Always extends keyof T, Nested = unknown> = Omit<T, keyof Nested> & Required<Pick<T, Always>> & Nested;

export type Allocation = Sent<
  types.AllocationJson,
  "name" | "uid" | "worker" | "address" | "state",
  { ports?: Sent<types.PortJson, "number">[]; stop?: Sent<types.StopJson, "cause"> }
>;

export type Range = Sent<
  types.RangeUseJson,
  "name" | "first" | "last" | "managed",
  { quarantined?: Sent<types.QuarantinedPortJson, "number">[] }
>;

export type Worker = Sent<
  types.WorkerJson,
  "name" | "phase",
  { spec: Sent<types.WorkerSpecJson, "address", { gpuLinks?: Sent<types.GpuLinkJson, "link">[] }>; ranges?: Range[] }
>;

export type Usage = Sent<workers.WorkerUsageJson, "worker">;
export type Request = Sent<types.WaitingRequestJson, "names" | "ticket">;
export type Quota = queue.QuotaJson;
export type Owner = queue.OwnerQuotaJson;

export type Member = Sent<cluster.MemberJson, "id" | "state">;
export type Problem = Sent<cluster.ProblemJson, "text">;
export type Status = Sent<cluster.StatusResponseJson, never, { members?: Member[]; problemDetails?: Problem[] }>;

export type Obstacle = Sent<allocator.ObstacleJson, "message">;
export type Service = Sent<allocator.ServiceJson, "name" | "state", { servers?: Allocation[]; obstacles?: Obstacle[] }>;

export type Gap = history.HistoryGapJson;
export type Sum = history.HistorySumJson;
export type HistoryRecord = Sent<
  history.HistoryRecordJson,
  "name" | "uid" | "worker",
  {
    ports?: Sent<history.PortPeriodJson, "number">[];
    stop?: Sent<types.StopJson, "cause">;
    end?: Sent<history.HistoryEndJson, "cause">;
  }
>;

export type WatchEvent = Sent<allocator.WatchEventJson, never, { allocation?: Allocation; worker?: Worker }>;
export type WatchResponse = Sent<allocator.WatchResponseJson, never, { events?: WatchEvent[] }>;

/** The gateway accepts a number as a string or as a number. */
type Lenient<T> = {
  [Field in keyof T]: string extends T[Field] ? string | number : number extends T[Field] ? string | number : T[Field];
};

type HistoryRequest = { filter: Lenient<history.HistoryFilterJson> };
type Method<Request, Response, Nested = unknown> = { request: Request; response: Sent<Response, never, Nested> };

/** The methods that return pages. */
export interface Listings {
  "Allocator/List": Method<allocator.ListRequestJson, allocator.ListResponseJson, { allocations?: Allocation[] }>;
  "Allocator/ListServices": Method<
    allocator.ListServicesRequestJson,
    allocator.ListServicesResponseJson,
    { services?: Service[] }
  >;
  "Workers/List": Method<workers.ListWorkersRequestJson, workers.ListWorkersResponseJson, { workers?: Worker[] }>;
  "Workers/ListUsage": Method<workers.ListUsageRequestJson, workers.ListUsageResponseJson, { workers?: Usage[] }>;
  "Queue/List": Method<queue.ListQueueRequestJson, queue.ListQueueResponseJson, { requests?: Request[] }>;
  "Queue/ListQuotas": Method<queue.ListQuotasRequestJson, queue.ListQuotasResponseJson>;
  "History/List": Method<HistoryRequest, history.ListHistoryResponseJson, { records?: HistoryRecord[] }>;
  "History/Sum": Method<HistoryRequest, history.SumHistoryResponseJson>;
}

/** The unary methods that gateway.rs passes on. */
export interface Methods extends Listings {
  "Cluster/Status": Method<cluster.StatusRequestJson, Status>;
  "Allocator/Stop": Method<allocator.StopRequestJson, allocator.StopResponseJson>;
  "Workers/Get": Method<workers.GetWorkerRequestJson, workers.WorkerResponseJson, { worker: Worker }>;
  "Workers/SetPhase": Method<workers.SetPhaseRequestJson, workers.WorkerResponseJson, { worker: Worker }>;
  "Workers/LiftQuarantine": Method<workers.LiftQuarantineRequestJson, workers.WorkerResponseJson>;
}
