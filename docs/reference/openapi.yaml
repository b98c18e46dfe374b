# Do not edit. `UPDATE_GOLDENFILES=1 cargo test --test repository` generates this file from proto/.
openapi: 3.0.3
info:
  title: portwarden
  version: v1
  license:
    name: Apache-2.0
  description: |-
    The API of portwarden as JSON over HTTP. Any voter accepts every request. `docs/guides/http.md` has examples.

    - 64-bit numbers are strings. Requests can use numbers instead.
    - Descriptions have the names of the proto files: `confirm_within_ms` is the property `confirmWithinMs`.
    - A response has every property, except for objects, optional values and alternatives that are not set.
    - `Cluster.Snapshot` is only available with gRPC.
servers:
- url: http://127.0.0.1:7601
  description: The first node of `portwarden dev`
security:
- accessToken: []
- {}
tags:
- name: Allocator
  description: |-
    Grants network ports and GPUs of workers to instances, and reclaims them.

    An instance is anything that needs ports: a container, a process, a replica of a service. The normal path is
    Allocate before the instance starts, Confirm once it listens, and Release after it has ended.

    A client can send every call to any voter. That node forwards writes to the leader, and answers most reads itself.

    Deadlines: a node reads the deadline from the header `grpc-timeout`. The default is 10 s, the maximum 60 s. A
    request can have 1 MiB, a response 4 MiB.

    The file errors.proto describes the errors, and what a client should do about each.
- name: Queue
  description: |-
    The requests that wait for ports and GPUs, and the quotas of their owners.

    A client waits like this:

    1. It gets a lease with Leases.Grant, and keeps it alive.
    2. It calls Allocator.Allocate with this lease as `wait_lease`.
    3. If the response has `waiting`, it calls Await until the state is no longer WAITING.
    4. If it gives up, it calls Cancel.

    docs/concepts/queue.md describes the order of the queue. The file errors.proto describes the errors.
- name: History
  description: |-
    Shows who held which ports and GPUs in the past (docs/guides/history.md).

    Times are Unix times in milliseconds, by the clock of the leader at that moment.

    Both methods respond in pages. A page can be short or empty before the last one, which has an empty
    `next_page_token`. Any node accepts the token. ABORTED (ErrorInfo PAGE_EXPIRED): too many allocations have ended since
    the first page; start again.
- name: Workers
  description: |-
    Manages workers: the machines, or network namespaces of machines, whose ports and GPUs the cluster grants.

    An operator registers a worker, or its agent does. The agent (`portwarden agent`) runs on the worker and reports
    which ports, processes and GPUs are in use. With these reports, the cluster frees allocations of instances that
    have ended, and quarantines ports that other programs use.

    The file errors.proto describes the errors.
- name: Leases
  description: |-
    Leases reclaim allocations from holders that have stopped. A holder gets a lease with Grant, attaches its
    allocations to it, and renews it with KeepAlive. If it stops, the lease expires after `ttl_ms`, and the allocations
    end. On a worker with an agent they first become LINGERING, until the agent has evidence that the instance has
    ended.

    The file errors.proto describes the errors.
- name: Cluster
  description: |-
    Manages the nodes of the cluster, which form one Raft group.

    Members are voters or learners. Voters elect the leader and confirm writes: the cluster works while a majority of
    them is reachable. Learners only receive the data. A new node joins as a learner, and becomes a voter with
    PromoteMember.

    The leader changes the membership, one change at a time. Every change is idempotent: if the cluster is already as
    requested, the call succeeds. FAILED_PRECONDITION: the change is not allowed now; the message has the reason and
    the next step. The file errors.proto describes the other errors.
- name: Tokens
  description: |-
    Manages access tokens. A client without a certificate identifies itself with one, in the header
    `authorization: Bearer TOKEN` of each request. Nodes accept tokens only over TLS.

    A token is a secret text that the client chooses, with at least 256 random bits. The cluster stores only its SHA-256.
    So nobody can read a token from the cluster or from a backup.

    The file errors.proto describes the errors.
paths:
  /portwarden.v1.Allocator/Watch:
    get:
      operationId: Allocator_Watch
      tags:
      - Allocator
      parameters:
      - name: Last-Event-ID
        in: header
        description: The `id` of the last received event. The watch resumes after it, and ignores `fromRevision`.
        schema:
          type: string
      - in: query
        name: fromRevision
        schema:
          format: uint64
          pattern: ^[0-9]+$
          type: string
        description: 'The first revision to send, at most the current one + 1. 0: only changes after the start of the watch.'
      - in: query
        name: worker
        schema:
          type: string
        description: The name of a worker.
      - in: query
        name: selector
        schema:
          type: string
        description: A selector on the labels of the allocation. Selection.selector describes the syntax.
      - in: query
        name: namePrefix
        schema:
          type: string
      - in: query
        name: ticks
        schema:
          type: boolean
        description: Also send the events of the kind TICK. There can be more than one a second. It needs a stream without `worker`.
      responses:
        '200':
          description: |-
            An endless stream of server-sent events, which needs a client for that format. The `data` is JSON:

            - The event `progress` has only a `revision`, up to which the client has received all changes.
            - The event `end` has an `ErrorResponse`, and is the last one.
            - Every other event has a `WatchEvent`, and is named by its `type`.
          content:
            text/event-stream:
              schema:
                type: string
        default:
          $ref: '#/components/responses/Failure'
      description: |-
        Streams every change from a revision on, in order and without gaps. To follow the whole cluster, call List, then
        Watch from the revision of the listing + 1.

        Any node serves the stream from its own copy of the data. Messages without events show how far that copy is: the
        node sends them after it has checked with the leader. The stream ends with COMPACTED, AHEAD, SLOW_WATCHER or, if
        this node has lost the leader, NOT_READY.

        Role: `reader`.

        Filters that are set must all match. Without filters, the stream has every event except the ticks of the clock.

        With `selector` or `name_prefix`, it has only events of matching allocations. With `worker` alone, it also has the
        events of that worker. Events of leases, the queue and the cluster need a stream without filters.
  /prometheus/targets:
    get:
      operationId: Prometheus_Targets
      tags:
      - Allocator
      description: |-
        Lists instances for the HTTP service discovery of Prometheus (`docs/guides/discovery.md`).

        Role: `reader`.
      parameters:
      - name: selector
        in: query
        description: A selector on the labels of the allocation.
        schema:
          type: string
      - name: owner
        in: query
        description: A caller, a team, or `*` for all owners. By default, a Unix user or a scheduler gets the instances of itself and its team, and other roles get all.
        schema:
          type: string
      - name: port
        in: query
        description: The name of the port.
        schema:
          type: string
      responses:
        '200':
          description: One group for each instance.
          content:
            application/json:
              schema:
                type: array
                items:
                  $ref: '#/components/schemas/TargetGroup'
        default:
          $ref: '#/components/responses/Failure'
  /portwarden.v1.Allocator/Reconcile:
    post:
      description: |-
        Takes the next safe steps towards `count` ready servers of one version, and returns the grants that the caller must
        start with `portwarden run NAME --grant TOKEN`. Any number of replicas of a scheduler call it every few seconds. They
        need no lease, election or state. At most 45 s should pass between two calls for a service. After a longer pause, the
        progress has the obstacle SLOW_CALLER.

        A service is its name and the caller's identity, so all replicas need the same identity. The cluster stores no desired
        state, and takes no step while nobody calls. Each step is an Allocate or a Stop of the caller, within its scope and quota.

        - A missing server is requested, and waits in the queue if necessary.
        - A server is replaced if it is outdated, on a draining worker, or unhealthy for long. Its replacement starts first if
          there is room. Otherwise the server stops only if the replacement would get its place.
        - If replicas disagree, the highest count applies, and none of their versions is outdated. The settings of a call
          expire after 20 s and at least four calls without them.

        The order of the steps and their delays can change between versions. Idempotent: after any error, call again.

        Role: `scheduler`.
      operationId: Allocator_Reconcile
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/ReconcileRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/ReconcileResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Allocator
  /portwarden.v1.Allocator/Allocate:
    post:
      description: |-
        Grants all claims of the request, or none. The cluster places them in the order of the request, and each claim
        sees the ports and GPUs that the earlier ones took. Several claims form a gang and get the same token.

        Idempotent by name and uid: a retry returns the existing allocations, with `repeated_request` set. The same name
        with another uid, or with any other difference, is refused with NAME_TAKEN. A retry ignores
        `priority` and `time_ms`, because Update can have changed them. A grant also keeps its `program` and `preemptible`.
        After TakeOver, a retry is refused too.

        With `wait_lease`, a request that does not fit now joins the queue. The service Queue describes the next steps.

        Role: `scheduler`.
      operationId: Allocator_Allocate
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/AllocateRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/AllocateResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Allocator
  /portwarden.v1.Allocator/Ensure:
    post:
      description: |-
        Like Allocate, but if an allocation with another uid has the name or fills the slot, the call returns that one. So of
        several racing replicas of a scheduler, only one starts the instance. The request must have one claim, and neither
        `dry_run` nor `adopt`.

        Choose a new uid for each call, and keep it for the retries. Two callers with the same uid would both get `created`.

        With `wait_lease`, the claim needs a slot. If it does not fit now, the response has the one request that waits for the
        slot. If that has the caller's uid, repeat the call until it returns an allocation, or use Queue.Await. A repeat fails
        with UID_EXPIRED if the request has left the queue and the slot is still empty. If the request has another uid, call
        again later, because its replica may die.

        NAME_TAKEN: the name belongs to another Unix user, or to a waiting request while this call does not wait. Or the
        allocation has this uid, but another claim, or it was taken over.

        Role: `scheduler`.
      operationId: Allocator_Ensure
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/AllocateRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/EnsureResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Allocator
  /portwarden.v1.Allocator/Confirm:
    post:
      description: |-
        Reports that the instance runs and listens: the allocation becomes BOUND. Without it, the allocation is
        reclaimed some time after its `confirm_within_ms`. The call also brings a LINGERING allocation back to BOUND.
        Idempotent by name and token.

        For a server that loads a model, call it twice: with `liveness` and `ready` = false as soon as the process exists, and
        with `ready` = true once it serves.

        NOT_FOUND with ErrorInfo DEPARTED: the allocation was reclaimed, and its ports may belong to another instance.
        The holder must stop using them.

        INVALID_ARGUMENT: `liveness` is from another machine or boot than the one that the worker's agent reports.

        Role: `scheduler`.
      operationId: Allocator_Confirm
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/ConfirmRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/ConfirmResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Allocator
  /portwarden.v1.Allocator/Attach:
    post:
      description: |-
        Puts the caller's own allocation on a lease, or detaches it from its lease. The token stays the same. Refused while
        the allocation is on another lease (LEASED), or LINGERING. Idempotent by name and token.

        Role: `scheduler`.
      operationId: Allocator_Attach
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/AttachRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/AttachResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Allocator
  /portwarden.v1.Allocator/TakeOver:
    post:
      description: |-
        Makes the caller the holder of an allocation, for example after another replica of the scheduler has died. The
        allocation moves to the caller's lease and gets a new token, and its instance keeps running. From then on, calls
        with an earlier token fail with TAKEN_OVER. So of several callers with the same token, only one succeeds.

        An allocation that lingers because its lease has ended returns to its former phase. FAILED_PRECONDITION if it lingers
        for another reason (LINGERING), or if it is on another lease and `force` is false (LEASED). INVALID_ARGUMENT if its
        claim has a `holder`.

        Idempotent by name, token and lease.

        Role: `scheduler`.
      operationId: Allocator_TakeOver
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/TakeOverRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/TakeOverResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Allocator
  /portwarden.v1.Allocator/Collect:
    post:
      description: |-
        Records that a process is about to start the program of a `run`, a job or a handover (see Claim.holder), and moves the
        grant to its lease. Schedulers do not need this call. Idempotent by name, token, runner and lease.

        The program must not start before the call has succeeded. So an `uncollected` grant never lingers. It ends with its lease,
        and after 60 s or a shorter `confirm_within_ms`. The confirm deadline starts again with this call.

        NOT_FOUND: the grant has ended. FAILED_PRECONDITION with COLLECTED: another process may use it.

        Role: `scheduler`.
      operationId: Allocator_Collect
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/CollectRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/AttachResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Allocator
  /portwarden.v1.Allocator/Release:
    post:
      description: |-
        Ends an allocation once its holder no longer uses the ports and GPUs. Idempotent: if the allocation does not
        exist, the call succeeds with `released` = false.

        On a worker without an agent, everything is free at once. On a worker with an agent:
        - Each port is closing until the agent has seen it closed. It is kept for the same name and
          owner during that time and for 3 s after it, so that a restarted instance can request it by its number (see
          PORTS_CLOSING). With `closed`, the ports are neither closing nor kept: they are free at once.
        - GPUs and host memory are free at once if the request states that the instance has ended (`now` or `exit_code`).
        - Without that statement, an allocation that has GPUs or host memory becomes LINGERING and gets a `stop` mark. It ends
          when the agent has seen its instance end, or with a release that has the statement.
        - So does each grant of a `run`, a job or a handover that is not `uncollected`, even if it has only ports.
        - Without `force`, `may_run` and a liveness handle, the call waits up to 2 s for the agent's next report. If the GPUs
          are vacant and no process has the allocation's variables, they are free when the call returns.

        If no allocation has the name, `force` ends the place that is kept for the restart of that allocation or slot.

        Role: `scheduler`.
      operationId: Allocator_Release
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/ReleaseRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/ReleaseResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Allocator
  /portwarden.v1.Allocator/Stop:
    post:
      description: |-
        Asks the instance of an allocation to end: sets the `stop` mark of the allocation, and changes nothing else. The
        holder sees the mark in Watch, ends the instance, and calls Release.

        With the `ticket` of a waiting request as its token, the call removes that request from the queue.

        The cluster remembers the stop of a submitted job, and refuses its further claims with JOB_STOPPED. If the grant of such
        a job or of a handover is `uncollected`, it ends at once.

        If the allocation has ended, a stop for good or by another owner ends the place that its slot has kept. A caller who may
        force a release can omit the token for that, and can name the slot.

        Idempotent by name and token: the first mark stays. The call also succeeds if the allocation does not exist.

        Role: `scheduler`.
      operationId: Allocator_Stop
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/StopRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/StopResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Allocator
  /portwarden.v1.Allocator/Update:
    post:
      description: |-
        Changes the time limit or the priority of an allocation, or of a waiting request with its `ticket` as the token.
        The owner's quota limits both values. An operator can exceed it, except with the time of a waiting request.

        INVALID_ARGUMENT for a new time limit: the instance was already asked to end, or it would keep GPUs that are reserved
        for a waiting request.

        Idempotent by name and token.

        Role: `scheduler`.
      operationId: Allocator_Update
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/UpdateAllocationRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/UpdateAllocationResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Allocator
  /portwarden.v1.Allocator/Unlist:
    post:
      description: |-
        Takes an instance out of service discovery for good, without asking it to end: sets a `stop` mark with the cause
        UNLISTED, unless the allocation has a mark. A holder calls this before it shuts its instance down.

        Idempotent by name and token.

        Role: `scheduler`.
      operationId: Allocator_Unlist
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/StopRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/StopResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Allocator
  /portwarden.v1.Allocator/SetHealth:
    post:
      description: |-
        Sets or removes the `unhealthy` mark of an allocation. A holder calls this when its instance has failed its health
        checks for a while, and when it passes one again. Each call is a write, so report only changes.

        A mark from before the first Confirm has the effect of ConfirmRequest.ready = false.

        Idempotent by name and token: an existing mark keeps its reason and its time.

        Role: `scheduler`.
      operationId: Allocator_SetHealth
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/SetHealthRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/SetHealthResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Allocator
  /portwarden.v1.Allocator/ReportChecks:
    post:
      description: |-
        Tells the leader for how long a server of a service has passed all its health checks. `portwarden run` calls this
        every few seconds, and Reconcile uses it for `min_ready_ms`. It changes nothing in the table, and writes no log entry.

        NOT_FOUND unless the allocation exists, and the caller may change it.

        Role: `scheduler`.
      operationId: Allocator_ReportChecks
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/ReportChecksRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/ReportChecksResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Allocator
  /portwarden.v1.Allocator/SetLoopbackPorts:
    post:
      description: |-
        Replaces the `loopback_ports` of an allocation, which service discovery leaves out. The worker's agent calls this
        after a sample. A holder can call it before Confirm, so that the ports are never listed.

        Idempotent by name and token.

        Role: `scheduler`.
      operationId: Allocator_SetLoopbackPorts
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/SetLoopbackPortsRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/SetLoopbackPortsResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Allocator
  /portwarden.v1.Allocator/ReportConflict:
    post:
      description: |-
        Reports that a port of an allocation is in use by something else ("address already in use"). The cluster
        quarantines the port and replaces it with another free port of the same range. If the port belongs to a
        contiguous request, the ports of that request move together. The allocation is then RESERVED again, and needs
        another Confirm.

        There is no replacement in three cases. The allocation then ends or lingers as after a Release (`reclaimed`), unless
        the request sets `or_keep`:
        - The claim requested this port by its number.
        - The range has no other free port, or not enough contiguous ones. Ports that a waiting request
          has reserved do not count.
        - The allocation has had 32 replacements already.

        To limit the damage of a faulty client, the cluster quarantines at most 8 ports for one allocation, and at most a
        quarter of a range for all reports. Further reported ports are replaced, but not quarantined.

        A retry of the last report returns the same allocation. FAILED_PRECONDITION if the worker is LOST or UNVERIFIED.

        Role: `scheduler`.
      operationId: Allocator_ReportConflict
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/ReportConflictRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/ReportConflictResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Allocator
  /portwarden.v1.Allocator/Get:
    post:
      description: |-
        Returns one allocation by name. NOT_FOUND with ErrorInfo DEPARTED has the reason if it was reclaimed.

        Role: `reader`.
      operationId: Allocator_Get
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/GetRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/GetResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Allocator
  /portwarden.v1.Allocator/List:
    post:
      description: |-
        Lists allocations in order of name, in pages. All pages show the same revision.

        A page can be short or even empty before the last one: a node looks at no more than 20 000 allocations for one
        page, and ends it at about 2 MiB. The last page has an empty `next_page_token`.

        The node that built the first page keeps that revision for 2 minutes after each page. Other nodes forward the
        later pages to it, unless the read is stale. If the revision is gone, or that node is unreachable, the call fails
        with ABORTED (ErrorInfo PAGE_EXPIRED): start the listing again.

        Role: `reader`.
      operationId: Allocator_List
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/ListRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/ListResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Allocator
  /portwarden.v1.Allocator/ListServices:
    post:
      description: |-
        Lists the services of Reconcile with their health, in order of name and caller. It takes no step and no offer, and does
        not count as a call of a service. So monitors and deploy scripts use this method, and never Reconcile.

        A service is listed while it has a server that was not asked to stop, or a caller has wanted one in the last 5 minutes.
        Only the leader responds, because the wanted state is in its memory. Each page shows the moment at which it was built.

        Role: `reader`.
      operationId: Allocator_ListServices
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/ListServicesRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/ListServicesResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Allocator
  /portwarden.v1.Allocator/Explain:
    post:
      description: |-
        Returns what Allocate would answer now, and for each worker that was tried why it fits or not. Changes nothing.

        Role: `reader`.
      operationId: Allocator_Explain
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/ExplainRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/ExplainResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Allocator
  /portwarden.v1.Allocator/Batch:
    post:
      description: |-
        Runs many commands with one request. This costs much less than one request for each command.

        - Each command has its own result: the response or the error of the unary method. A failed command does not affect
          the others.
        - The commands can be applied in any order. If a command depends on the result of another one, send it in a later
          batch.
        - If the batch as a whole fails, each command has the outcome that the error describes. To find out the result of
          a command with an unknown outcome, send it again with the same uid or token.

        Role: `scheduler`.
      operationId: Allocator_Batch
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/BatchRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/BatchResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Allocator
  /portwarden.v1.Queue/Await:
    post:
      description: |-
        Returns the state of a request. While the request waits, the node holds the response back for up to `wait_ms`. It
        responds at once when the request is granted or ends.

        A node holds at most 512 calls of one connection, and responds to further ones at once. So a client must leave at
        least 1 s between the starts of two calls for the same request. A scheduler with more requests should use
        Allocator.Watch, which shows each grant as `allocated`.

        Role: `reader`.
      operationId: Queue_Await
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/AwaitRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/AwaitResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Queue
  /portwarden.v1.Queue/Cancel:
    post:
      description: |-
        Withdraws a request in every state: removes it from the queue, or releases its allocations if it was granted
        meanwhile. Call it only if no instance of the request runs. The cluster never grants these uids afterwards, even if
        the Allocate arrives later. An allocation that was collected or taken over stays. Idempotent.

        Role: `scheduler`.
      operationId: Queue_Cancel
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/CancelRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/CancelResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Queue
  /portwarden.v1.Queue/List:
    post:
      description: |-
        Lists the waiting requests by position, in pages, like Allocator.List.

        Role: `reader`.
      operationId: Queue_List
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/ListQueueRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/ListQueueResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Queue
  /portwarden.v1.Queue/SetQuota:
    post:
      description: |-
        Replaces the quota of an owner, or the default quota. Ends no allocation. Idempotent.

        Role: `operator`.
      operationId: Queue_SetQuota
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/SetQuotaRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/SetQuotaResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Queue
  /portwarden.v1.Queue/SetTeam:
    post:
      description: |-
        Replaces the members of a team. Their later requests and allocations belong to the team. Idempotent.

        Role: `operator`.
      operationId: Queue_SetTeam
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/SetTeamRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/SetQuotaResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Queue
  /portwarden.v1.Queue/ListQuotas:
    post:
      description: |-
        Lists the quotas in order of owner, in pages, like Allocator.List.

        Role: `reader`.
      operationId: Queue_ListQuotas
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/ListQuotasRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/ListQuotasResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Queue
  /portwarden.v1.History/List:
    post:
      description: |-
        Lists the allocations that existed at some moment of a period, each of them once. The allocations that still existed
        at the first page come first, in order of name. The others follow, from the latest end to the earliest.

        Role: `reader`.
      operationId: History_List
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/ListHistoryRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/ListHistoryResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - History
  /portwarden.v1.History/Sum:
    post:
      description: |-
        Adds up the same allocations by owner, worker or program. The total of a group is the sum of all pages.

        Role: `reader`.
      operationId: History_Sum
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/SumHistoryRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/SumHistoryResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - History
  /portwarden.v1.Workers/Register:
    post:
      description: |-
        Adds a worker, or replaces the spec of an existing one. Allocations and quarantines stay. If the spec has no
        identity, the worker keeps the current one. Idempotent.

        FAILED_PRECONDITION: the new spec would remove a port or GPU that an allocation holds, or the agent of this
        worker still reports from another boot or namespace (AGENT_REPORTS; retry after the delay in RetryInfo).

        ALREADY_EXISTS: another worker has the same GPU or network namespace (ErrorInfo IDENTITY_TAKEN), or manages some
        of these ports at the same address (ErrorInfo ADDRESS_TAKEN). `owner` is the name of that worker.

        Role: `agent`.
      operationId: Workers_Register
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/RegisterRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/WorkerResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Workers
  /portwarden.v1.Workers/Update:
    post:
      description: |-
        Changes some fields of the spec of an existing worker. Errors as for Register. Idempotent.

        Role: `agent`.
      operationId: Workers_Update
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/UpdateRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/WorkerResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Workers
  /portwarden.v1.Workers/SetPhase:
    post:
      description: |-
        Allows or stops new allocations on a worker. On a worker that is LOST or UNVERIFIED, this sets the phase to which
        it returns afterwards. Idempotent.

        Role: `operator`.
      operationId: Workers_SetPhase
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/SetPhaseRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/WorkerResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Workers
  /portwarden.v1.Workers/Verify:
    post:
      description: |-
        Ends the phase UNVERIFIED, which workers have after a restore from a backup. Before the call, an operator must
        make sure that only known instances run on the worker. Idempotent.

        Role: `operator`.
      operationId: Workers_Verify
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/VerifyRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/WorkerResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Workers
  /portwarden.v1.Workers/Remove:
    post:
      description: |-
        Removes a worker. FAILED_PRECONDITION if it has allocations, unless `force` is set. Idempotent: if the worker
        does not exist, the call succeeds with `removed` = false.

        Role: `operator`.
      operationId: Workers_Remove
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/RemoveRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/RemoveResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Workers
  /portwarden.v1.Workers/Get:
    post:
      description: 'Role: `reader`.'
      operationId: Workers_Get
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/GetWorkerRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/WorkerResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Workers
  /portwarden.v1.Workers/List:
    post:
      description: |-
        Lists workers in order of name, in pages, like Allocator.List.

        Role: `reader`.
      operationId: Workers_List
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/ListWorkersRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/ListWorkersResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Workers
  /portwarden.v1.Workers/ListUsage:
    post:
      description: |-
        Lists the measured usage of the workers that have GPUs, in order of name and in pages, like Allocator.List. A
        worker without GPUs is listed only if the request names it.

        The usage is not replicated: the leader keeps the last report of each agent in memory. So it is unknown for a few
        seconds after a change of the leader. Clients must show missing usage as unknown, and never as idle.

        Role: `reader`.
      operationId: Workers_ListUsage
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/ListUsageRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/ListUsageResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Workers
  /portwarden.v1.Workers/Quarantine:
    post:
      description: |-
        Excludes ports or GPUs from new allocations, until LiftQuarantine. Idempotent.

        Ports that an allocation holds cannot be quarantined (FAILED_PRECONDITION). GPUs can: their holders keep them.

        Role: `operator`.
      operationId: Workers_Quarantine
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/QuarantineRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/WorkerResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Workers
  /portwarden.v1.Workers/LiftQuarantine:
    post:
      description: |-
        Ends the quarantine of ports or GPUs, whoever set it. Also makes released ports available at once that the
        worker's agent has not seen closed yet. Idempotent.

        Role: `operator`.
      operationId: Workers_LiftQuarantine
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/LiftQuarantineRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/WorkerResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Workers
  /portwarden.v1.Workers/Report:
    post:
      description: |-
        Sends one sample of the worker's ports, processes and GPUs. Only agents call this. It also shows that the agent
        is alive: without a report for `lost_after_ms`, the worker becomes LOST.

        The leader compares each sample with the allocations. Most decisions need the same result in several consecutive
        samples. A sample that cannot be used is ignored, and the response has the reason.

        FAILED_PRECONDITION, ErrorInfo OTHER_IDENTITY: the worker is registered for another boot or network namespace.
        The agent must call Register first, as after each boot. NOT_FOUND: the worker is not registered.

        Role: `agent`.
      operationId: Workers_Report
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/ReportRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/ReportResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Workers
  /portwarden.v1.Leases/Grant:
    post:
      description: |-
        Creates a lease. Not idempotent: a retry can create a second lease, which expires unused.

        Role: `scheduler`.
      operationId: Leases_Grant
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/GrantRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/GrantResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Leases
  /portwarden.v1.Leases/KeepAlive:
    post:
      description: |-
        Renews leases. A lease that does not exist any more has `ttl_ms` = 0 in the response.

        If a lease is about to expire when the request arrives, the node first waits up to 250 ms for the outcome.

        Count `ttl_ms` from the moment at which you sent the request, not from the response. Send the next request after
        a third of that time, to leave time for retries.

        The leader responds only after a majority of the voters has confirmed that it still leads.

        Role: `scheduler`.
      operationId: Leases_KeepAlive
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/KeepAliveRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/KeepAliveResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Leases
  /portwarden.v1.Leases/Revoke:
    post:
      description: |-
        Ends a lease at once, with the same effect as an expiry. Idempotent: `revoked` is false if it did not exist.

        Role: `scheduler`.
      operationId: Leases_Revoke
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/RevokeRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/RevokeResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Leases
  /portwarden.v1.Leases/Get:
    post:
      description: |-
        Returns a lease and the names of its allocations.

        Role: `reader`.
      operationId: Leases_Get
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/GetLeaseRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/GetLeaseResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Leases
  /portwarden.v1.Leases/List:
    post:
      description: |-
        Lists leases in order of id, in pages, like Allocator.List.

        Role: `reader`.
      operationId: Leases_List
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/ListLeasesRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/ListLeasesResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Leases
  /portwarden.v1.Cluster/Status:
    post:
      description: |-
        Returns the state of the cluster, as far as this node can find out. Works on every node, also without a leader.

        Role: `reader`.
      operationId: Cluster_Status
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/StatusRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/StatusResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Cluster
  /portwarden.v1.Cluster/ListMembers:
    post:
      description: |-
        Returns the members after all changes that were acknowledged before the call. Needs a majority, except with
        endpoints_only. Status also shows the members without a majority.

        Role: `reader`.
      operationId: Cluster_ListMembers
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/ListMembersRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/ListMembersResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Cluster
  /portwarden.v1.Cluster/AddMember:
    post:
      description: |-
        Adds a node as a learner before the node itself has started. A node that starts with `serve --join` adds itself,
        so this call is optional.

        Role: `admin`.
      operationId: Cluster_AddMember
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/AddMemberRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/ListMembersResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Cluster
  /portwarden.v1.Cluster/PromoteMember:
    post:
      description: |-
        Makes a learner a voter. Waits until the learner has nearly all of the log, at most until the deadline of the
        call: then it fails with ErrorInfo LAGGING, and can be retried.

        Role: `admin`.
      operationId: Cluster_PromoteMember
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/MemberRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/ListMembersResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Cluster
  /portwarden.v1.Cluster/RemoveMember:
    post:
      description: |-
        Removes a member permanently: its id can never be used again. If it is the leader, another voter takes over first.
        The cluster revokes the certificates that it has issued to the member.

        With `name`, this removes a whole machine: it drains the worker, removes the member, revokes the certificates, and
        removes the worker. FAILED_PRECONDITION of type WORKER_IN_USE: the worker is DRAINING now, and still has allocations.

        Role: `admin`.
      operationId: Cluster_RemoveMember
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/RemoveMemberRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/ListMembersResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Cluster
  /portwarden.v1.Cluster/TransferLeader:
    post:
      description: |-
        Makes another voter the leader. The voter must be reachable and have nearly all of the log.

        Role: `admin`.
      operationId: Cluster_TransferLeader
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/MemberRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/ListMembersResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Cluster
  /portwarden.v1.Cluster/SetFeatureLevel:
    post:
      description: |-
        Enables the features of a new version on all nodes, after the last node was upgraded. The level can only rise.
        FAILED_PRECONDITION if a member cannot be reached, or runs a version that does not support the level.

        Role: `admin`.
      operationId: Cluster_SetFeatureLevel
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/SetFeatureLevelRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/SetFeatureLevelResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Cluster
  /portwarden.v1.Cluster/SetSizing:
    post:
      description: |-
        Sets the number of voters that the cluster maintains automatically, and when it replaces an unreachable voter. A field that
        is missing keeps its value.

        Role: `admin`.
      operationId: Cluster_SetSizing
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/SetSizingRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/Sizing'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Cluster
  /portwarden.v1.Cluster/IssueCertificates:
    post:
      description: |-
        Signs and records the certificates with which a new machine joins the cluster (`portwarden up --join`). Needs a join
        token. A machine whose keys are already recorded gets certificates with the same name again. An admin can send an
        empty request, and gets the certificate of the certificate authority (CA).
        FAILED_PRECONDITION: the cluster gets its certificates from elsewhere, or has the maximum number of members.
        ALREADY_EXISTS: the token is for workers, and another machine has the name.

        Role: `join`.
      operationId: Cluster_IssueCertificates
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/IssueCertificatesRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/IssueCertificatesResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Cluster
  /portwarden.v1.Cluster/RenewCertificates:
    post:
      description: |-
        Signs new certificates for a machine whose keys are recorded. Needs no join token.

        Role: `agent`.
      operationId: Cluster_RenewCertificates
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/IssueCertificatesRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/IssueCertificatesResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Cluster
  /portwarden.v1.Cluster/ListCertificates:
    post:
      description: |-
        Lists the certificates that the cluster has recorded, and the names that it has revoked, in order of name.

        Role: `admin`.
      operationId: Cluster_ListCertificates
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/ListCertificatesRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/ListCertificatesResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Cluster
  /portwarden.v1.Cluster/RevokeCertificates:
    post:
      description: |-
        Revokes all certificates with a name, permanently. If a member has them, the cluster removes it first. Within a
        second, all nodes that can reach the leader refuse the certificates and end their streams. Idempotent.

        Role: `admin`.
      operationId: Cluster_RevokeCertificates
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/RevokeCertificatesRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/RevokeCertificatesResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Cluster
  /portwarden.v1.Tokens/Create:
    post:
      description: |-
        Creates an access token. Idempotent: a retry with the same fields returns the existing token. The same name with
        other fields is refused with ALREADY_EXISTS.

        Role: `admin`.
      operationId: Tokens_Create
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/CreateTokenRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/CreateTokenResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Tokens
  /portwarden.v1.Tokens/Bootstrap:
    post:
      description: |-
        Creates the first token of a cluster, with the role admin. It works once. The caller identifies itself with the
        content of the file `bootstrap-secret` in the data directory of the node that it calls.

        Role: `bootstrap`.
      operationId: Tokens_Bootstrap
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/BootstrapTokenRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/CreateTokenResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Tokens
  /portwarden.v1.Tokens/Revoke:
    post:
      description: |-
        Ends an access token. Within a second, all nodes that can reach the leader refuse it and end its streams.
        Idempotent: `revoked` is false if there was no such token.

        Role: `admin`.
      operationId: Tokens_Revoke
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/RevokeTokenRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/RevokeTokenResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Tokens
  /portwarden.v1.Tokens/Confirm:
    post:
      description: |-
        Confirms access tokens and certificates of clients after a recovery or a restore. The old cluster may have revoked
        them in the lost changes, so until then their callers can only read, and keep or end their own allocations.
        The caller is an admin whose credential is new or confirmed, or identifies itself as for Bootstrap. Idempotent.
        NOT_FOUND: a name belongs to no token, and all certificates are confirmed.

        Role: `bootstrap`.
      operationId: Tokens_Confirm
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/ConfirmCredentialsRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/ConfirmCredentialsResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Tokens
  /portwarden.v1.Tokens/List:
    post:
      description: |-
        Lists all access tokens in order of name, also those that have expired.

        Role: `admin`.
      operationId: Tokens_List
      parameters:
      - $ref: '#/components/parameters/Timeout'
      - $ref: '#/components/parameters/RequestId'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/ListTokensRequest'
        required: true
      responses:
        '200':
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/ListTokensResponse'
          description: The call has succeeded.
        default:
          $ref: '#/components/responses/Failure'
      tags:
      - Tokens
components:
  securitySchemes:
    accessToken:
      type: http
      scheme: bearer
      description: |-
        An access token, which nodes accept only over TLS. A client needs none if it presents a client certificate, if
        it uses the Unix socket of `portwarden up`, or if the cluster does not use TLS.
  parameters:
    Timeout:
      name: Connect-Timeout-Ms
      in: header
      description: The deadline in milliseconds from the arrival. The default is 10 s. The node shortens it to 60 s.
      schema:
        type: integer
        minimum: 0
    RequestId:
      name: X-Request-Id
      in: header
      description: An id for the logs of the nodes.
      schema:
        type: string
  responses:
    Failure:
      description: The call has failed, or its outcome is unknown. The HTTP status is 400 or more.
      content:
        application/json:
          schema:
            $ref: '#/components/schemas/ErrorResponse'
  schemas:
    ErrorResponse:
      type: object
      description: The section "Errors" of `docs/reference/api.md` lists the errors, and what a client should do about each.
      required:
      - code
      - message
      - details
      properties:
        code:
          type: string
          description: The gRPC code in lower case, such as `not_found`.
        message:
          type: string
          description: A text for people. It can change.
        details:
          type: array
          items:
            $ref: '#/components/schemas/ErrorDetail'
    ErrorDetail:
      type: object
      required:
      - type
      - value
      - debug
      properties:
        type:
          type: string
          description: The name of a message, such as `google.rpc.ErrorInfo`.
        value:
          type: string
          description: The message as protobuf, in base64 without padding.
        debug:
          $ref: '#/components/schemas/ErrorDetailFields'
    ErrorDetailFields:
      type: object
      description: The message of a detail as JSON. The description of each property begins with the `type` that has it.
      properties:
        reason:
          type: string
          description: 'ErrorInfo: the name of an Error.Reason, such as `NAME_TAKEN`.'
        domain:
          type: string
          description: 'ErrorInfo: `portwarden`.'
        metadata:
          type: object
          description: 'ErrorInfo: the facts that belong to the reason.'
          additionalProperties:
            type: string
        retryDelay:
          type: string
          description: 'RetryInfo: the time after which a retry can succeed, such as `0.070s`.'
        fieldViolations:
          type: array
          description: 'BadRequest: the invalid fields.'
          items:
            type: object
            properties:
              field:
                type: string
              description:
                type: string
        violations:
          type: array
          description: 'PreconditionFailure: the preconditions that do not hold.'
          items:
            type: object
            properties:
              type:
                type: string
                description: The name of an Error.Precondition, such as `TOKEN`.
              subject:
                type: string
              description:
                type: string
        resourceType:
          type: string
          description: 'ResourceInfo: the type of the object, such as `allocation`.'
        resourceName:
          type: string
          description: 'ResourceInfo: its name.'
        owner:
          type: string
          description: 'ResourceInfo: its holder.'
        description:
          type: string
          description: 'ResourceInfo: a text for people.'
    TargetGroup:
      type: object
      required:
      - targets
      - labels
      properties:
        targets:
          type: array
          items:
            type: string
            description: HOST:PORT
        labels:
          type: object
          additionalProperties:
            type: string
    AccessToken:
      type: object
      properties:
        name:
          type: string
          description: The name of its user in logs and events. Unique among the tokens.
        role:
          type: string
          description: |-
            "reader", "scheduler", "agent", "operator" or "admin". A token with the role "join" can only join machines to the
            cluster. It must expire, and only its name begins with "join:". With "join:worker:", the machines get no node.
        namePrefix:
          type: string
          description: 'For schedulers and agents: the prefix of the instance names that the user can change. Empty: all.'
        worker:
          type: string
          description: |-
            For schedulers and agents: the only worker that the user can change. Empty: all workers, and for an agent the
            worker with the name of the token.
        expiresAtMs:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: 'Unix time in milliseconds at which the token expires. 0: never.'
        createdAtMs:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: 'Only in responses: when the token was created, and by whom.'
        createdBy:
          type: string
    AddMemberRequest:
      type: object
      additionalProperties: false
      properties:
        id:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: Chosen by the operator, 1 or more. The ids of removed members cannot be used again.
        peer:
          type: string
          description: HOST:PORT at which the other members reach the node.
        client:
          type: string
          description: HOST:PORT at which clients reach the node.
    AllocateRequest:
      type: object
      additionalProperties: false
      properties:
        claims:
          items:
            $ref: '#/components/schemas/Claim'
          type: array
          description: 1 to 64 claims, each with another name.
        dryRun:
          type: boolean
          description: |-
            Return the allocations that the request would get, and change nothing. They have `token` and `version` 0, unless
            the same request was granted before.
        waitLease:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: |-
            Wait in the queue if the request cannot be granted now, for as long as this lease exists. It can be the lease of
            the claims, or another one. No claim may have `bound` or `adopt`. 0: do not wait. A dry run of a request that
            would wait returns no allocations.
        priority:
          format: int32
          type: integer
          description: Requests with a higher priority go first. It is -1000 to 1000.
        preemptible:
          type: boolean
          description: |-
            The allocations can use reserved capacity and exceed the owner's quota. They get a `stop` mark when another
            request needs their ports or GPUs. A claim with `adopt` can be preemptible too.
        timeMs:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: |-
            The allocations get a `stop` mark this long after their grant. It is 1 s to 3650 days. A
            request with a short time can use GPUs that are reserved for another one. 0: `max_time_ms` of the owner's quota if
            the request has GPUs, or else no limit.
    AllocateResponse:
      type: object
      required:
      - allocations
      - repeatedRequest
      - revision
      properties:
        allocations:
          items:
            $ref: '#/components/schemas/Allocation'
          type: array
          description: In the order of the claims. Empty if the request waits.
        repeatedRequest:
          type: boolean
          description: 'The same request was granted before: these are the existing allocations.'
        revision:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: The revision of the cluster after this call.
        waiting:
          allOf:
          - $ref: '#/components/schemas/WaitingRequest'
          description: 'Present if the request is in the queue. It has neither `position` nor `reason`: Queue.Await returns them.'
    Allocation:
      type: object
      description: |-
        The ports and GPUs that an instance holds.

        Most clients decide by `state`, `fills_slot` and `discovery`, which the node computes from the other fields.
      required:
      - name
      - uid
      - worker
      - address
      - ports
      - gpus
      - token
      - version
      - phase
      - lease
      - labels
      - swaps
      - reason
      - confirmWithinMs
      - grantedAtMs
      - changedAtMs
      - grantedBy
      - changedBy
      - memoryBytes
      - program
      - owner
      - preemptible
      - loopbackPorts
      - timeMs
      - priority
      - notice
      - slot
      - workerLost
      - firstToken
      - uncollected
      - cpus
      - supervised
      - leaseEnded
      - confirmed
      properties:
        name:
          type: string
          description: The name and uid of the claim.
        uid:
          type: string
        worker:
          type: string
          description: The worker that has the ports and GPUs.
        address:
          type: string
          description: 'Host name or IP address for connections to the ports: `advertise_address` of the worker, or else its `address`.'
        ports:
          items:
            $ref: '#/components/schemas/Port'
          type: array
          description: In the order of the claim's port requests.
        gpus:
          items:
            $ref: '#/components/schemas/Gpu'
          type: array
          description: In order of index.
        token:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: |-
            The fencing token: the revision of the grant, or of the last TakeOver. So each later holder of the same name has a
            higher one. Confirm, Attach, Release and ReportConflict need it.
        version:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: The revision of the last change of the allocation. Stop, Update, Unlist, SetHealth and SetLoopbackPorts do not change it.
        phase:
          $ref: '#/components/schemas/Phase'
        lease:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: 'The id of its lease. 0: none.'
        labels:
          additionalProperties:
            type: string
          type: object
        swaps:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: How many times ReportConflict has replaced ports.
        reason:
          type: string
          description: 'While LINGERING: why, for example "lease 7 expired" or "not confirmed within 10m".'
        liveness:
          allOf:
          - $ref: '#/components/schemas/Liveness'
          description: How the worker's agent can tell whether the instance still runs, from the last Confirm.
        confirmWithinMs:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: How long the allocation can stay RESERVED. The time starts again when ReportConflict replaces a port.
        grantedAtMs:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: |-
            Unix times of the grant and of the last change, by the clock of the leader. They are for display only: the
            cluster decides nothing by them.
        changedAtMs:
          format: uint64
          pattern: ^[0-9]+$
          type: string
        grantedBy:
          type: string
          description: |-
            The callers that requested the allocation and that made the last change. Empty if it was the cluster itself, or if
            the cluster does not use TLS.
        changedBy:
          type: string
        memoryBytes:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: Host memory that is reserved for the instance.
        program:
          type: string
          description: 'The program of the claim. Empty: unknown.'
        stop:
          allOf:
          - $ref: '#/components/schemas/Stop'
          description: Present once the instance was asked to end. The holder should end it, and then call Release.
        owner:
          type: string
          description: |-
            The owner whose quota counts the allocation: the caller that requested it, or its team (`@ml`). Callers without an
            identity are `@anonymous`.
        preemptible:
          type: boolean
        loopbackPorts:
          items:
            format: int64
            maximum: 4294967295
            minimum: 0
            type: integer
          type: array
          description: |-
            The ports that clients cannot reach at `address`, because the instance listens only on loopback or at another address
            of its machine.
        timeMs:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: 'The time limit, after which the allocation gets a `stop` mark. 0: none.'
        remainingMs:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: |-
            The part of `time_ms` that was left when the node sent the message, also in an event of an earlier revision. The
            mark can come later, because the time without a leader does not count. Absent: there is no limit.
        priority:
          format: int32
          type: integer
          description: The priority of the request.
        notice:
          type: string
          description: 'A warning for the holder, as a sentence for people, for example that a request waits for its idle GPUs. Empty: none.'
        slot:
          type: string
          description: 'The slot of the claim. Empty: none.'
        workerLost:
          type: boolean
          description: |-
            The worker is LOST, or it is UNVERIFIED after a restore and its agent has stayed silent. So `phase` may be outdated:
            the instance may have died with its machine, or may still run.
        firstToken:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: The token of the grant. It differs from `token` after TakeOver.
        holder:
          allOf:
          - $ref: '#/components/schemas/Holder'
          description: As in the claim.
        uncollected:
          type: boolean
          description: The grant waits for Allocator.Collect, so no program uses it.
        runner:
          allOf:
          - $ref: '#/components/schemas/Runner'
          description: The process that has collected the grant.
        cpus:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: The number of CPUs that are reserved for the instance.
        supervised:
          type: boolean
          description: The lease belongs to a `portwarden run` on the worker. So the machine is alive, even with `worker_lost`.
        leaseEnded:
          type: boolean
          description: The allocation is LINGERING only because its lease has ended, which says nothing about the instance.
        unhealthy:
          allOf:
          - $ref: '#/components/schemas/Unhealthy'
          description: Present while the instance fails its health checks (Allocator.SetHealth). A replaced port removes the mark.
        confirmed:
          type: boolean
          description: The allocation is BOUND, or was so before it became LINGERING.
        state:
          allOf:
          - $ref: '#/components/schemas/Allocation.State'
          description: |-
            The condition of the instance. It does not decide the next two fields: a STOPPING instance can still fill its slot,
            and an UNKNOWN one can be LISTED.
        fillsSlot:
          type: boolean
          description: |-
            The cluster refuses other claims for `slot`. A scheduler starts an instance for each slot that no allocation fills.
            False if `slot` is empty.
        discovery:
          allOf:
          - $ref: '#/components/schemas/Allocation.Discovery'
          description: Whether the instance should get requests. The value applies to each port that is not in `loopback_ports`.
        rank:
          allOf:
          - $ref: '#/components/schemas/Rank'
          description: Present if the allocation is a part of a server on several machines (Claim.nodes).
    Allocation.Discovery:
      enum:
      - DISCOVERY_UNSPECIFIED
      - LISTED
      - FALLBACK
      - HIDDEN
      type: string
      description: |-
        Whether an instance should get requests. Clients must treat values of later versions like HIDDEN.

        - `LISTED`: Send requests to it.
        - `FALLBACK`: Send requests to it only if no instance of its service is LISTED. It was ready, but is unhealthy or may be dead.
        - `HIDDEN`: Send no requests to it. It is not ready, is stopping or private, has no port that clients can reach, or is a further rank of a server.
    Allocation.State:
      enum:
      - STATE_UNSPECIFIED
      - ACTIVE
      - UNHEALTHY
      - STARTING
      - UNKNOWN
      - UNREACHABLE
      - STOPPING
      - ENDED
      type: string
      description: |-
        The condition of an instance. If several values apply, the last of them in this list wins. Clients must treat
        values of later versions like UNKNOWN.

        - `ACTIVE`: The instance is confirmed, and none of the values below applies.
        - `UNHEALTHY`: The instance fails its health checks. `unhealthy` has the reason.
        - `STARTING`: The instance is not confirmed yet, or was confirmed as not ready.
        - `UNKNOWN`: The holder has lost its lease or missed its confirm deadline. The instance may still run. `reason` has the cause.
        - `UNREACHABLE`: Neither the worker's agent nor a `portwarden run` is in contact. The machine may be dead, or only cut off.
        - `STOPPING`: The instance was asked to end, or its holder is shutting it down. It keeps its ports and GPUs. `stop` has the cause.
        - `ENDED`: The allocation no longer exists, and the other fields are its last values. Only the response or the event that reports the end has this state.
    AttachRequest:
      type: object
      additionalProperties: false
      properties:
        name:
          type: string
        token:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: The token from AllocateResponse.
        version:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: 'The version of the allocation that the caller has seen last. 0: do not check.'
        lease:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: 'The new lease. 0: detach the allocation from its lease.'
    AttachResponse:
      type: object
      required:
      - revision
      properties:
        allocation:
          $ref: '#/components/schemas/Allocation'
        revision:
          format: uint64
          pattern: ^[0-9]+$
          type: string
    AwaitRequest:
      type: object
      additionalProperties: false
      properties:
        claims:
          items:
            $ref: '#/components/schemas/ClaimId'
          type: array
          description: All claims of the request.
        waitMs:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: 'How long the node may hold the response back. The deadline of the call also ends the wait. 0: respond at once.'
    AwaitResponse:
      type: object
      required:
      - state
      - allocations
      - revision
      properties:
        state:
          $ref: '#/components/schemas/AwaitResponse.State'
        waiting:
          allOf:
          - $ref: '#/components/schemas/WaitingRequest'
          description: With WAITING.
        allocations:
          items:
            $ref: '#/components/schemas/Allocation'
          type: array
          description: With GRANTED, in the order of the claims.
        revision:
          format: uint64
          pattern: ^[0-9]+$
          type: string
    AwaitResponse.State:
      enum:
      - STATE_UNSPECIFIED
      - WAITING
      - GRANTED
      - ENDED
      - UNKNOWN
      type: string
      description: |-
        - `WAITING`: The request is in the queue.
        - `GRANTED`: All allocations of the request exist.
        - `ENDED`: The request was cancelled or stopped, one of its leases has ended, or another allocation has filled its slot. Or one of its allocations has ended, lingers or was taken over.
        - `UNKNOWN`: The cluster has no record of the request, as after a restore from a backup. Call Cancel, and submit the request again with new uids.
    BackupPlace:
      type: object
      description: The place of the scheduled backups of one member.
      required:
      - member
      - dir
      - mountPoint
      - onDataDisk
      properties:
        member:
          format: uint64
          pattern: ^[0-9]+$
          type: string
        dir:
          type: string
          description: The directory, as an absolute path without symbolic links.
        mountPoint:
          type: string
          description: The mount point of the file system that has the directory.
        onDataDisk:
          type: boolean
          description: The data directory of the member is on the same file system, so one failure can destroy both.
    BatchCommand:
      type: object
      additionalProperties: false
      properties:
        allocate:
          allOf:
          - $ref: '#/components/schemas/AllocateRequest'
          description: |-
            `dry_run` must be false, and no claim may have `adopt`.

            One of `allocate`, `confirm`, `attach`, `release`, `report_conflict`, `get`.
        confirm:
          allOf:
          - $ref: '#/components/schemas/ConfirmRequest'
          description: One of `allocate`, `confirm`, `attach`, `release`, `report_conflict`, `get`.
        attach:
          allOf:
          - $ref: '#/components/schemas/AttachRequest'
          description: One of `allocate`, `confirm`, `attach`, `release`, `report_conflict`, `get`.
        release:
          allOf:
          - $ref: '#/components/schemas/ReleaseRequest'
          description: One of `allocate`, `confirm`, `attach`, `release`, `report_conflict`, `get`.
        reportConflict:
          allOf:
          - $ref: '#/components/schemas/ReportConflictRequest'
          description: One of `allocate`, `confirm`, `attach`, `release`, `report_conflict`, `get`.
        get:
          allOf:
          - $ref: '#/components/schemas/GetRequest'
          description: |-
            Always linearizable: `read` must be absent.

            One of `allocate`, `confirm`, `attach`, `release`, `report_conflict`, `get`.
    BatchError:
      type: object
      description: The error that the unary method would have returned.
      required:
      - code
      - message
      - details
      properties:
        code:
          format: int32
          type: integer
          description: A value of google.rpc.Code.
        message:
          type: string
        details:
          format: byte
          type: string
          description: An encoded google.rpc.Status with the details, as in the trailer `grpc-status-details-bin`.
        summary:
          allOf:
          - $ref: '#/components/schemas/ErrorSummary'
          description: The code and the details, for clients without protobuf.
    BatchRequest:
      type: object
      additionalProperties: false
      properties:
        commands:
          items:
            $ref: '#/components/schemas/BatchCommand'
          type: array
          description: At most 256 commands, which together have at most 1024 claims and request at most 16 384 ports.
    BatchResponse:
      type: object
      required:
      - results
      properties:
        results:
          items:
            $ref: '#/components/schemas/BatchResult'
          type: array
          description: The results of the commands, in the same order. They have at most 32 MiB, and usually some kilobytes.
    BatchResult:
      type: object
      description: The result of one command.
      properties:
        allocate:
          allOf:
          - $ref: '#/components/schemas/AllocateResponse'
          description: One of `allocate`, `confirm`, `attach`, `release`, `report_conflict`, `get`, `error`.
        confirm:
          allOf:
          - $ref: '#/components/schemas/ConfirmResponse'
          description: One of `allocate`, `confirm`, `attach`, `release`, `report_conflict`, `get`, `error`.
        attach:
          allOf:
          - $ref: '#/components/schemas/AttachResponse'
          description: One of `allocate`, `confirm`, `attach`, `release`, `report_conflict`, `get`, `error`.
        release:
          allOf:
          - $ref: '#/components/schemas/ReleaseResponse'
          description: One of `allocate`, `confirm`, `attach`, `release`, `report_conflict`, `get`, `error`.
        reportConflict:
          allOf:
          - $ref: '#/components/schemas/ReportConflictResponse'
          description: One of `allocate`, `confirm`, `attach`, `release`, `report_conflict`, `get`, `error`.
        get:
          allOf:
          - $ref: '#/components/schemas/GetResponse'
          description: One of `allocate`, `confirm`, `attach`, `release`, `report_conflict`, `get`, `error`.
        error:
          allOf:
          - $ref: '#/components/schemas/BatchError'
          description: One of `allocate`, `confirm`, `attach`, `release`, `report_conflict`, `get`, `error`.
    BootstrapTokenRequest:
      type: object
      additionalProperties: false
      properties:
        name:
          type: string
          description: The name of the token.
        hash:
          format: byte
          type: string
          description: The SHA-256 of the secret text, 32 bytes.
    CancelRequest:
      type: object
      additionalProperties: false
      properties:
        claims:
          items:
            $ref: '#/components/schemas/ClaimId'
          type: array
          description: All claims of the request.
    CancelResponse:
      type: object
      required:
      - revision
      properties:
        revision:
          format: uint64
          pattern: ^[0-9]+$
          type: string
    Certificate:
      type: object
      description: The certificates with one name. A revoked name has only `name` and `revoked`.
      required:
      - name
      - revoked
      - machine
      - host
      - role
      - joinToken
      - recordedAtMs
      properties:
        name:
          type: string
        revoked:
          type: boolean
        machine:
          type: string
          description: The name of the machine, and the address for which it got the certificates.
        host:
          type: string
        role:
          type: string
          description: '"node" or "worker".'
        joinToken:
          type: string
          description: The join token for which they were issued. Empty for the members that the cluster had at first.
        recordedAtMs:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: Unix time in milliseconds.
    Claim:
      type: object
      description: |-
        The resources that one instance requests, all on one worker. A claim needs at least one of `ports`, `gpus`, `cpus` and
        `memory_bytes`.
      additionalProperties: false
      properties:
        name:
          type: string
          description: |-
            The name of the instance, unique in the cluster. 1 to 253 characters of A-Z a-z 0-9 - . _ : /, the first and the
            last a letter or digit. A Unix user who is no operator can use a `/` only in a name that begins with its own and a
            slash, such as `alice/sweep-1`.
        uid:
          type: string
          description: |-
            Identifies one attempt to start the instance. 1 to 128 characters, as in `name`. Use the same uid for each retry
            of a request, and a new one, such as a UUID, for each new start.
        worker:
          type: string
          description: |-
            Place the instance on this worker.

            One of `worker`, `select`. Absent: any worker, as with an empty selection.
        select:
          allOf:
          - $ref: '#/components/schemas/Selection'
          description: |-
            Let the cluster choose a worker.

            One of `worker`, `select`. Absent: any worker, as with an empty selection.
        ports:
          items:
            $ref: '#/components/schemas/PortRequest'
          type: array
          description: At most 32 requests, for at most 1024 ports in all.
        gpus:
          $ref: '#/components/schemas/GpuRequest'
        lease:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: 'Attach the allocation to this lease, an id from Leases.Grant. 0: no lease.'
        bound:
          type: boolean
          description: Grant the allocation as BOUND. It then needs no Confirm.
        labels:
          additionalProperties:
            type: string
          type: object
          description: |-
            At most 32, with keys of at most 63 characters and values of at most 128. The label portwarden/private=true keeps
            the instance out of service discovery, and allows it to listen only at a loopback address.
        confirmWithinMs:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: |-
            How long the allocation can stay RESERVED, in milliseconds, from 1 s to 24 h. 0: the value of
            `serve --confirm-within` (default 10 min).

            It also limits a confirmed allocation without a handle and without a lease: the cluster
            reclaims it once the worker's agent has seen no use of its ports and GPUs for this long. With `bound`, that
            happens only if this field is set.
        knownRevision:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: |-
            The `revision` of any response that the client received before it chose the uid. It lets the cluster refuse every
            delayed copy of this request that arrives after the allocation has ended (UID_EXPIRED). 0: unknown. The cluster
            then recognizes only copies of the 65 536 allocations that ended last.
        memoryBytes:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: 'Host memory to reserve on the worker, in bytes. 0: none. The cluster counts it, but does not limit the instance.'
        program:
          type: string
          description: |-
            The name of the instance's program, for display only. Leave out the arguments, which can contain secrets. At most
            128 bytes.
        adopt:
          allOf:
          - $ref: '#/components/schemas/Liveness'
          description: |-
            Adopts an instance that already runs, such as one that was started before a restore from a backup. The allocation
            is BOUND from the start, with this handle.

            The claim must be the only one of its request, and must name its worker, its ports and its GPUs. The worker can be
            in any phase. The ports and GPUs can be quarantined, but no other allocation may hold them. An operator's
            quarantine of a port refuses the claim. A cordoned or draining worker, and a GPU that an operator has quarantined,
            need the role operator. `known_revision` is ignored.

            Without that role, a caller gets more than with an ordinary claim only if the worker's agent sees that the instance
            uses it. A Unix user must also own the process. The call fails with NOT_READY until the agent has reported.
        slot:
          type: string
          description: |-
            The slot that the instance fills, such as `qwen-3` for the fourth server of a model. Replicas of a scheduler use
            slots to start exactly one replacement while the old allocation keeps its ports and GPUs. `name` must begin with the
            slot, and should be new for each start. Empty: no slot.

            Other claims for the slot fail with NAME_TAKEN while an allocation has `fills_slot`: until it ends, is asked to end,
            or loses contact. A replaced allocation is asked to end only when its replacement is confirmed. If it regains
            contact before that, both fill the slot.

            The GPUs, CPUs and memory stay reserved for the owner and the slot, for 30 s after a crash or
            the owner's own stop. That time stands still while a claim for the slot waits in the queue. The time limit of the next
            allocation counts from the same moment as before.

            A claim with a slot can also wait in the queue. A slot has at most one waiting request, so a second
            one fails with NAME_TAKEN. A claim that fits now is still granted. The request leaves the queue as soon as the slot is
            filled, also by an allocation that regains contact. It preempts nothing while the slot's last instance is still ending.
        holder:
          allOf:
          - $ref: '#/components/schemas/Holder'
          description: Absent for a scheduler that supervises its instances itself. A retry may have another one, which is ignored.
        exclude:
          items:
            $ref: '#/components/schemas/Exclusion'
          type: array
          description: |-
            Workers and GPUs that the claim must not get, for example because its program fails there. At most 16 entries, each
            for another worker. The workers and GPUs need not exist.
        cpus:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: |-
            The number of CPUs to reserve on the worker, at most 65 536. 0: none. The cluster counts them, but does not limit the
            instance. A claim with GPUs does not wait for the CPUs of allocations without GPUs.
        distinctWorker:
          type: boolean
          description: |-
            All claims of a request that set this get different workers, as the ranks of a distributed training need. The other
            claims of the request can share these workers, and so can other requests.
        ready:
          type: boolean
          description: |-
            Only with `adopt`: whether the instance is ready for requests, as in ConfirmRequest. A retry may have another value,
            which is ignored.
        nodes:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: |-
            Only in Reconcile: the number of ranks of each server, 1 to 32. 0: 1. The ranks get different workers, and the other
            fields describe one rank. Only rank 0 gets the port `master`, which is added unless `ports` has it. More than one rank
            needs feature level 13. The count times this number can be at most 4000.
        prefer:
          items:
            type: string
          type: array
          description: |-
            Only in Reconcile: the workers on which new servers should start, at most 256. A server starts elsewhere if none of
            them fits now, or if starts have failed there. Among them, those with the fewest servers go first, and then the
            earlier ones. The workers need not exist. A change makes no server outdated. It needs feature level 13.
    ClaimExplanation:
      type: object
      description: Explains the placement of one claim, after the earlier claims of the request were placed.
      required:
      - name
      - candidates
      - notReady
      - workers
      - gpuReasons
      properties:
        name:
          type: string
          description: The name of the claim.
        candidates:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: Number of READY workers in the cluster on which the claim could be placed.
        notReady:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: Number of workers in the cluster that are not READY.
        workers:
          items:
            $ref: '#/components/schemas/WorkerVerdict'
          type: array
          description: |-
            The workers that were tried, in the order of the claim's policy. Allocate takes the first that fits, unless a
            later one has better GPUs or the rest of a gang needs it. At most 100, or fewer if the response would be larger
            than 3 MiB.
        gpuReasons:
          items:
            type: string
          type: array
          description: Why the claim would get its GPUs, as sentences for people. Empty if it would get none.
    ClaimId:
      type: object
      description: Identifies a claim of a request.
      additionalProperties: false
      properties:
        name:
          type: string
        uid:
          type: string
    CollectRequest:
      type: object
      additionalProperties: false
      properties:
        name:
          type: string
        token:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: The token of the grant.
        lease:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: A lease that the runner keeps alive.
        runner:
          $ref: '#/components/schemas/Runner'
        asRank:
          type: boolean
          description: |-
            The runner starts its program together with the other ranks of the server. It must be set if the grant has a `rank`,
            and only then. So a runner that would ignore the other ranks cannot collect one.
        portsFinal:
          type: boolean
          description: 'Only with `as_rank`: sets Rank.ports_final. The runner repeats its call with this field once it has checked its ports.'
    ConfirmCredentialsRequest:
      type: object
      additionalProperties: false
      properties:
        names:
          items:
            type: string
          type: array
          description: Each name confirms the token and the certificates that have it.
        all:
          type: boolean
          description: Confirms all of them. `names` must then be empty.
    ConfirmCredentialsResponse:
      type: object
      required:
      - revision
      properties:
        revision:
          format: uint64
          pattern: ^[0-9]+$
          type: string
    ConfirmRequest:
      type: object
      additionalProperties: false
      properties:
        name:
          type: string
        token:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: The token from AllocateResponse. FAILED_PRECONDITION if the allocation has another one.
        version:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: |-
            The version of the allocation that the caller has seen last. FAILED_PRECONDITION if it has changed since. 0: do
            not check.
        liveness:
          allOf:
          - $ref: '#/components/schemas/Liveness'
          description: 'How the worker''s agent can tell whether the instance still runs. Absent: keep the current handle, if any.'
        lease:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: 'Attach the allocation to this lease, as Attach does. 0: keep the current lease, if any.'
        ready:
          type: boolean
          description: |-
            Whether the instance is ready for requests. False sets a mark with Unhealthy.starting, unless the allocation is already
            confirmed. True removes such a mark, and no other. Absent: keep the mark, if any. Without one, the instance counts as ready.
    ConfirmResponse:
      type: object
      required:
      - revision
      properties:
        allocation:
          $ref: '#/components/schemas/Allocation'
        revision:
          format: uint64
          pattern: ^[0-9]+$
          type: string
    CreateTokenRequest:
      type: object
      additionalProperties: false
      properties:
        token:
          $ref: '#/components/schemas/AccessToken'
        hash:
          format: byte
          type: string
          description: The SHA-256 of the secret text, 32 bytes.
    CreateTokenResponse:
      type: object
      required:
      - revision
      properties:
        token:
          $ref: '#/components/schemas/AccessToken'
        revision:
          format: uint64
          pattern: ^[0-9]+$
          type: string
    Drift:
      type: object
      additionalProperties: false
      properties:
        kind:
          $ref: '#/components/schemas/DriftKind'
        name:
          type: string
          description: the allocation, if there is one
        port:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: the port, if there is one
        detail:
          type: string
    DriftKind:
      enum:
      - DRIFT_KIND_UNSPECIFIED
      - BOUND_BUT_CLOSED
      - OPEN_BUT_UNKNOWN
      - HELD_BY_ANOTHER
      type: string
      description: |-
        How the worker differs from the data of the cluster.

        - `BOUND_BUT_CLOSED`: An allocation is BOUND, but no process listens on its port, or only at an address that is not published.
        - `OPEN_BUT_UNKNOWN`: A managed port is in use, but no allocation holds it.
        - `HELD_BY_ANOTHER`: A port of an allocation is in use by a process that does not belong to the allocation.
    EnsureResponse:
      type: object
      required:
      - created
      - revision
      properties:
        allocation:
          allOf:
          - $ref: '#/components/schemas/Allocation'
          description: |-
            Without `created`, it can have other ports and GPUs than the claim, and be in any phase. It keeps its holder and its
            lease, so call TakeOver before you change it. Absent with `waiting`.
        created:
          type: boolean
          description: The allocation has the uid of the claim, so the caller must start its instance. A retry gets it too.
        revision:
          format: uint64
          pattern: ^[0-9]+$
          type: string
        waiting:
          allOf:
          - $ref: '#/components/schemas/WaitingRequest'
          description: The request that waits for the slot, without `position` and `reason`. Only a call with `wait_lease` can get it.
    ErrorSummary:
      type: object
      description: The parts of an error by which a client decides. The file errors.proto describes them.
      required:
      - code
      - reason
      - metadata
      - preconditions
      - resourceType
      - resourceName
      - retryDelayMs
      properties:
        code:
          type: string
          description: The name of the code in lower case, such as "already_exists".
        reason:
          type: string
          description: The reason of the ErrorInfo. Empty if there is none.
        metadata:
          additionalProperties:
            type: string
          type: object
          description: The metadata of the ErrorInfo.
        preconditions:
          items:
            type: string
          type: array
          description: The type of each violation in the PreconditionFailure.
        resourceType:
          type: string
          description: The type of the object in the ResourceInfo, such as "allocation". Empty if there is none.
        resourceName:
          type: string
          description: The name of that object.
        retryDelayMs:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: The delay in the RetryInfo. 0 if there is none.
    Exclusion:
      type: object
      description: A worker, or some of its GPUs, that a claim must not get.
      additionalProperties: false
      properties:
        worker:
          type: string
        gpus:
          items:
            format: int64
            maximum: 4294967295
            minimum: 0
            type: integer
          type: array
          description: 'The indexes of the GPUs, at most 64. Empty: the whole worker.'
    ExplainRequest:
      type: object
      additionalProperties: false
      properties:
        claims:
          items:
            $ref: '#/components/schemas/Claim'
          type: array
          description: As in AllocateRequest.
        read:
          $ref: '#/components/schemas/ReadOptions'
    ExplainResponse:
      type: object
      required:
      - allocations
      - refusal
      - claims
      - revision
      properties:
        allocations:
          items:
            $ref: '#/components/schemas/Allocation'
          type: array
          description: The allocations that a dry run of Allocate would return. Empty if it would refuse the request.
        refusal:
          type: string
          description: The message of the error that Allocate would return. Empty if it would grant the request.
        claims:
          items:
            $ref: '#/components/schemas/ClaimExplanation'
          type: array
          description: Explains each claim, in the order of the request.
        revision:
          format: uint64
          pattern: ^[0-9]+$
          type: string
    FailedServer:
      type: object
      description: A server that has run and failed. If it had several ranks, this is the one that has failed first.
      required:
      - name
      - worker
      - atMs
      properties:
        name:
          type: string
        worker:
          type: string
        atMs:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: The Unix time of its end.
        exitCode:
          format: int32
          type: integer
          description: 'Absent: no `run` has reported one, for example because the machine has died.'
    Finding:
      type: object
      description: The agent's answer to an inquiry.
      additionalProperties: false
      properties:
        inquiry:
          $ref: '#/components/schemas/Inquiry'
        alive:
          type: boolean
          description: 'False: the instance has ended, or the agent cannot see it. The other fields are then empty.'
        users:
          items:
            type: string
          type: array
          description: The Unix users of the instance, as the names of callers. Empty for a container.
        ports:
          items:
            format: int64
            maximum: 4294967295
            minimum: 0
            type: integer
          type: array
          description: The ports and GPUs of the inquiry that the instance uses, or shows as a lost grant.
        gpus:
          items:
            format: int64
            maximum: 4294967295
            minimum: 0
            type: integer
          type: array
        conflict:
          type: string
          description: 'Describes another process that has one of the ports or whole GPUs. Empty: there is none.'
    Force:
      type: object
      description: An operator overrides a safety check.
      additionalProperties: false
      properties:
        reason:
          type: string
          description: Recorded with the change. At most 256 bytes.
    ForeignProcess:
      type: object
      description: A process that uses a GPU, and belongs to none of the allocations on it.
      properties:
        pid:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
        usedBytes:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: '0: the driver does not report it.'
        user:
          type: string
          description: |-
            Its user, such as "unix:alice", and its name. Both are empty if the agent cannot see the process. The node keeps 64
            characters of each, and replaces those that are not printable ASCII.
        program:
          type: string
        graphicsOnly:
          type: boolean
          description: The process only renders. It does not make its GPU the last choice, and is no problem.
        resident:
          type: boolean
          description: The process is a display server or a desktop program. It is no problem either, and keeps no allocation alive.
    GetLeaseRequest:
      type: object
      additionalProperties: false
      properties:
        id:
          format: uint64
          pattern: ^[0-9]+$
          type: string
        read:
          $ref: '#/components/schemas/ReadOptions'
    GetLeaseResponse:
      type: object
      required:
      - allocations
      - revision
      properties:
        lease:
          $ref: '#/components/schemas/Lease'
        allocations:
          items:
            type: string
          type: array
          description: Names of the allocations on the lease, in order.
        revision:
          format: uint64
          pattern: ^[0-9]+$
          type: string
    GetRequest:
      type: object
      additionalProperties: false
      properties:
        name:
          type: string
        read:
          $ref: '#/components/schemas/ReadOptions'
    GetResponse:
      type: object
      required:
      - revision
      properties:
        allocation:
          $ref: '#/components/schemas/Allocation'
        revision:
          format: uint64
          pattern: ^[0-9]+$
          type: string
    GetWorkerRequest:
      type: object
      additionalProperties: false
      properties:
        name:
          type: string
        read:
          $ref: '#/components/schemas/ReadOptions'
    Gpu:
      type: object
      description: The share of a GPU that an allocation holds.
      required:
      - index
      - uuid
      - memoryBytes
      - exclusive
      - vendor
      properties:
        index:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
        uuid:
          type: string
          description: empty if it is unknown
        memoryBytes:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: Memory reserved for the allocation. With `exclusive`, all of it.
        exclusive:
          type: boolean
        vendor:
          type: string
          description: as in GpuSpec
    GpuFault:
      type: object
      additionalProperties: false
      properties:
        index:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
        reason:
          type: string
          description: at most 256 bytes
    GpuInUse:
      type: object
      additionalProperties: false
      properties:
        index:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
        processes:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: The number of processes on the GPU, without residents such as a display server.
        usedBytes:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: GPU memory that all processes use together. 0 if the GPU does not report it.
        pid:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: 'The process with the most GPU memory among those that are no residents and belong to no allocation. 0: none is known.'
        utilizationPercent:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: As in GpuUsage.
        idleMs:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: |-
            For how long every sample has shown a utilization of 0. The time starts again when the GPU gets a new holder, and
            when the agent restarts.
        holders:
          items:
            $ref: '#/components/schemas/HolderUsage'
          type: array
          description: The allocations whose processes the agent has found on the GPU. At most 64.
        foreign:
          items:
            $ref: '#/components/schemas/ForeignProcess'
          type: array
          description: |-
            The largest foreign processes, in this order. At most 8. Residents are omitted below 128 MiB. While an allocation on
            the GPU has no liveness handle, the list has only residents, because any other process may be its own.
        vacated:
          items:
            format: uint64
            pattern: ^[0-9]+$
            type: string
          type: array
          description: The tokens of the holders that certainly do not use the GPU. At most 16 384.
        residentBytes:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: The part of `used_bytes` that residents use.
        hidesProcesses:
          type: boolean
          description: The driver cannot list the processes of this GPU. A hold of it ends only with a release.
    GpuLink:
      type: object
      description: The connection between two GPUs of a worker. A pair that is given several times gets the nearest of its links.
      properties:
        a:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: The indexes of the GPUs.
        b:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
        link:
          type: string
          description: |-
            As in `nvidia-smi topo -m`, from the nearest to the farthest: NV64 to NV1 (the number of NVLinks), PIX, PXB, PHB,
            NODE, SYS.
    GpuQuarantine:
      type: object
      description: Excludes a GPU from new allocations. Existing allocations keep it.
      required:
      - reason
      - since
      - source
      properties:
        reason:
          type: string
        since:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: revision
        source:
          $ref: '#/components/schemas/QuarantineSource'
    GpuRequest:
      type: object
      description: |-
        Requests a share of one or more GPUs of the worker. Either `memory_by_index` is set, or `share` together with `count` or
        `indexes`. docs/concepts/placement.md describes how the GPUs are chosen.
      additionalProperties: false
      properties:
        count:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: The number of GPUs, 1 to 64. Must be 0 if `indexes` is set.
        indexes:
          items:
            format: int64
            maximum: 4294967295
            minimum: 0
            type: integer
          type: array
          description: Exactly these GPUs, by their index on the worker.
        memoryBytes:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: |-
            Memory on each GPU, in bytes. Other instances can use the rest.

            One of `memory_bytes`, `exclusive`. The same share of each GPU.
        exclusive:
          type: boolean
          description: |-
            Use each GPU alone.

            One of `memory_bytes`, `exclusive`. The same share of each GPU.
        policy:
          allOf:
          - $ref: '#/components/schemas/Policy'
          description: |-
            Which GPUs are chosen if more fit than requested. Absent: the policy of the selection, or BINPACK on a named
            worker.
        memoryByIndex:
          additionalProperties:
            format: uint64
            pattern: ^[0-9]+$
            type: string
          type: object
          description: Exactly these GPUs, by their index on the worker, each with its own amount of memory in bytes.
        models:
          items:
            type: string
          type: array
          description: |-
            Each GPU must be of one of these models, at most 16. A name matches if the model has all of its words, in any case:
            "A100" matches "NVIDIA A100-SXM4-80GB", and "A10" does not. Empty: any model.
        minMemoryBytes:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: Each GPU must have at least this much usable memory, whether it is free or not.
        linked:
          type: boolean
          description: NVLink must connect the GPUs, directly or through other GPUs of the claim.
    GpuSpec:
      type: object
      properties:
        index:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: Unique on the worker, 0 to 255.
        uuid:
          type: string
          description: Unique in the cluster. Empty if it is unknown.
        model:
          type: string
        memoryBytes:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: 'Usable memory. 0: the GPU does not report its size, so it can only be requested with `exclusive`.'
        vendor:
          type: string
          description: |-
            `nvidia`, `amd` or another name of at most 32 bytes. It decides which environment variable selects the GPU. Empty if it
            is unknown.
        unifiedMemory:
          type: boolean
          description: The GPU has no memory of its own, like a GB10. `memory_bytes` is that of the host.
        residentBytes:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: |-
            The memory that a desktop or the server of MPS uses. Shares can get only the rest, but the GPU can still be granted
            whole. If the compute mode admits only one program, this is all the memory that could be granted. The agent keeps
            this up to date.
    GpuUsage:
      type: object
      required:
      - index
      - usedBytes
      - idleMs
      - idle
      - overused
      - holders
      - foreign
      - hidesProcesses
      properties:
        index:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
        usedBytes:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: GPU memory that all processes use together.
        utilizationPercent:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: |-
            The part of the driver's last sampling period in which the GPU was busy, 0 to 100. Absent: the GPU does not report
            it, like a MIG slice.
        idleMs:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: |-
            The remaining fields are empty if the holders of the GPU have changed since ReportRequest.revision.

            As in GpuInUse. 0 if the GPU has no holder.
        idle:
          type: boolean
          description: The GPU is held, and `idle_ms` is at least 30 min.
        overused:
          type: boolean
          description: |-
            The GPU or one of its holders uses more memory than was granted. The node allows 1 GiB for the context of each
            holder, and 1 GiB for the system.
        holders:
          items:
            $ref: '#/components/schemas/HolderUsage'
          type: array
          description: In order of name. The usage of a holder that is not listed is unknown.
        foreign:
          items:
            $ref: '#/components/schemas/ForeignProcess'
          type: array
          description: As in GpuInUse.
        hidesProcesses:
          type: boolean
          description: As in GpuInUse.
    GpuUse:
      type: object
      required:
      - index
      - memoryBytes
      - heldBytes
      - holders
      - exclusive
      - holderCount
      - foreignUse
      properties:
        index:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
        memoryBytes:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: 'Memory that can be granted in all: the size of the GPU, or more with `gpu_overcommit_percent`.'
        heldBytes:
          format: uint64
          pattern: ^[0-9]+$
          type: string
        holders:
          items:
            type: string
          type: array
          description: Names of the allocations on the GPU, in order. At most 64; `holder_count` has the full number.
        exclusive:
          type: boolean
          description: Whether an allocation uses the GPU alone.
        holderCount:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
        quarantine:
          allOf:
          - $ref: '#/components/schemas/GpuQuarantine'
          description: 'Absent: the GPU is not quarantined.'
        foreignUse:
          type: boolean
          description: |-
            The agent has recently seen a compute process on the GPU that belongs to no allocation. The GPU is granted only if
            no other one fits.
    GrantRequest:
      type: object
      additionalProperties: false
      properties:
        ttlMs:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: Time to live in milliseconds, from 1000 (1 s) to 86 400 000 (24 h).
    GrantResponse:
      type: object
      required:
      - revision
      properties:
        lease:
          $ref: '#/components/schemas/Lease'
        revision:
          format: uint64
          pattern: ^[0-9]+$
          type: string
    HandleState:
      type: object
      description: Whether the liveness handle of an allocation still exists.
      additionalProperties: false
      properties:
        name:
          type: string
          description: of the allocation
        token:
          format: uint64
          pattern: ^[0-9]+$
          type: string
        alive:
          type: boolean
        orphanPid:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: |-
            With `alive`: the allocation's `portwarden run` and its program have ended, and this is one of the orphaned processes
            that remain. The leader then marks the allocation as unhealthy. 0: that is not so, or not certain.
    HistoryEnd:
      type: object
      description: How an allocation ended.
      required:
      - atMs
      - revision
      - cause
      - reason
      - by
      - isUpperBound
      - lostWorkerRemoved
      properties:
        atMs:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: After a step of the clock, this can be less than `granted_at_ms`.
        revision:
          format: uint64
          pattern: ^[0-9]+$
          type: string
        cause:
          type: string
          description: |-
            Clients must accept unknown causes.

            - released: by its holder.
            - forced: by an operator.
            - conflict, unconfirmed, lease_ended, gone, namespace_ended: the cluster reclaimed it.
        reason:
          type: string
          description: The operator's reason, or the evidence of the cluster. It can be empty.
        by:
          type: string
          description: The caller that ended it. Empty if it was the cluster itself, or if the cluster does not use TLS.
        exitCode:
          format: int32
          type: integer
          description: ReleaseRequest.exit_code of the holder.
        isUpperBound:
          type: boolean
          description: |-
            The holder did not report this end. The cluster inferred it from an agent's evidence or from a timeout, so the
            instance may have ended long before `at_ms`.
        lostWorkerRemoved:
          type: boolean
          description: |-
            An operator removed the worker by force while it was LOST, and so stated that its machine is off. `cause` is
            `forced`.
    HistoryFilter:
      type: object
      description: Filters that are set must all match.
      additionalProperties: false
      properties:
        sinceMs:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: |-
            The period, including both ends. For one moment, set both to it. `since_ms` 0: from the beginning. `until_ms` 0:
            until now.
        untilMs:
          format: uint64
          pattern: ^[0-9]+$
          type: string
        worker:
          type: string
          description: The name of a worker.
        port:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: 'Only allocations that held this port during the period. 0: no filter.'
        gpu:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: Only allocations with the GPU of this index.
        name:
          type: string
          description: The name of an instance.
        owner:
          type: string
          description: As in Allocation. A name without `unix:` also matches the Unix user, unless it is given as `token:NAME`.
        selector:
          type: string
          description: A selector on the labels of the allocation. Selection.selector describes the syntax.
        withGpus:
          type: boolean
          description: Only allocations with at least one GPU.
        anyPrefix:
          type: boolean
          description: '`name` also matches after the prefix of any user, so `train` finds `alice/train`.'
        withParts:
          type: boolean
          description: '`name` also matches the jobs of an array with this name, and all ranks of a job on several machines.'
        namePrefix:
          type: string
          description: Only allocations whose names begin with this.
        mine:
          type: boolean
          description: Only allocations that were granted to the caller.
    HistoryGap:
      type: object
      description: |-
        A period for which the node has no records. An allocation that ended in it is missing from all responses, however
        early it began. So a gap affects every period that begins before the gap ends.
      required:
      - fromMs
      - untilMs
      - cause
      properties:
        fromMs:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: '0: from the beginning.'
        untilMs:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: '0: until now.'
        cause:
          $ref: '#/components/schemas/HistoryGap.Cause'
    HistoryGap.Cause:
      enum:
      - MISSING
      - EXPIRED
      - CLOCK
      type: string
      description: |-
        Clients must treat unknown causes like MISSING.

        - `MISSING`: The records were lost or never written, or the node has not copied them from another node yet.
        - `EXPIRED`: The records were deleted, because they exceeded the limit of age or size.
        - `CLOCK`: No record is missing, but their times are uncertain: a clock was stepped, or two clocks disagree. `from_ms` and `until_ms` are the lowest and the highest of the conflicting times. Only periods near them are affected.
    HistoryRecord:
      type: object
      description: The life of one allocation.
      required:
      - name
      - uid
      - token
      - owner
      - grantedBy
      - program
      - labels
      - worker
      - gpus
      - ports
      - requestedAtMs
      - grantedAtMs
      - gpuCapacityBytes
      - array
      properties:
        name:
          type: string
          description: These fields are as in Allocation, but GPUs have no `vendor`.
        uid:
          type: string
        token:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: The `first_token` of the allocation.
        owner:
          type: string
        grantedBy:
          type: string
        program:
          type: string
        labels:
          additionalProperties:
            type: string
          type: object
        worker:
          type: string
        gpus:
          items:
            $ref: '#/components/schemas/Gpu'
          type: array
        ports:
          items:
            $ref: '#/components/schemas/PortPeriod'
          type: array
          description: All ports that the allocation ever held, including those that were replaced after a conflict.
        requestedAtMs:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: When the request joined the queue. It equals `granted_at_ms` if the request did not wait.
        grantedAtMs:
          format: uint64
          pattern: ^[0-9]+$
          type: string
        end:
          allOf:
          - $ref: '#/components/schemas/HistoryEnd'
          description: 'Absent: the allocation still exists.'
        stop:
          allOf:
          - $ref: '#/components/schemas/Stop'
          description: Present if the instance was asked to end, or was released while it could still run.
        gpuCapacityBytes:
          additionalProperties:
            format: uint64
            pattern: ^[0-9]+$
            type: string
          type: object
          description: The whole memory of each GPU of which the allocation held a share, by index.
        array:
          type: string
          description: The name of the array, if the allocation was that of one of its jobs.
    HistorySum:
      type: object
      description: The use by one owner, worker or program.
      required:
      - group
      - allocations
      - gpuMs
      - grants
      - waitMs
      - longestWaitMs
      - gpuMsIsUpperBound
      properties:
        group:
          type: string
        allocations:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: The number of allocations that existed during the period.
        gpuMs:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: |-
            The time for which they held GPUs during the period, multiplied by the number of GPUs. A share counts as its
            fraction of the GPU's memory, or as a whole GPU if the record lacks the capacity. With the filter `gpu`, only that GPU
            counts.
        grants:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: |-
            The number of allocations that were granted during the period, their total time in the queue, and the longest
            one. To combine pages, take the maximum of `longest_wait_ms`.
        waitMs:
          format: uint64
          pattern: ^[0-9]+$
          type: string
        longestWaitMs:
          format: uint64
          pattern: ^[0-9]+$
          type: string
        gpuMsIsUpperBound:
          type: boolean
          description: '`gpu_ms` includes an allocation whose end is an upper bound (HistoryEnd.is_upper_bound).'
    Holder:
      type: object
      description: The command of portwarden that holds a claim.
      properties:
        run:
          allOf:
          - $ref: '#/components/schemas/Runner'
          description: |-
            The `portwarden run` that waits for the grant.

            One of `run`, `hold`, `job`, `handover`. Exactly one must be set. Each grant but that of a `hold` needs Allocator.Collect.
        hold:
          allOf:
          - $ref: '#/components/schemas/Holder.Hold'
          description: One of `run`, `hold`, `job`, `handover`. Exactly one must be set. Each grant but that of a `hold` needs Allocator.Collect.
        job:
          allOf:
          - $ref: '#/components/schemas/SubmittedJob'
          description: One of `run`, `hold`, `job`, `handover`. Exactly one must be set. Each grant but that of a `hold` needs Allocator.Collect.
        handover:
          allOf:
          - $ref: '#/components/schemas/Holder.Handover'
          description: One of `run`, `hold`, `job`, `handover`. Exactly one must be set. Each grant but that of a `hold` needs Allocator.Collect.
    Holder.Handover:
      type: object
      description: |-
        The scheduler starts `portwarden run NAME --grant TOKEN` on the granted worker, which supervises the program, and
        confirms and releases the allocation. The scheduler must not start the program in any other way, and ends it with
        Allocator.Stop. The claim cannot have `lease`, `bound` or `adopt`.
      properties: {}
    Holder.Hold:
      type: object
      description: An allocation of `portwarden hold` is meant to be unused at times. It ends only after a stop mark, a release or a boot.
      properties: {}
    HolderUsage:
      type: object
      description: The memory that the processes of one allocation use on one GPU.
      properties:
        name:
          type: string
          description: of the allocation
        usedBytes:
          format: uint64
          pattern: ^[0-9]+$
          type: string
        overused:
          type: boolean
          description: The allocation uses over 1 GiB more than was granted. The node sets this, and ignores it in a report.
    Identity:
      type: object
      description: |-
        Identifies a network namespace on one boot of a machine. Two identities mean the same namespace if `boot_id`,
        `namespace` and, where both have one, `cookie` are equal.
      properties:
        machineId:
          type: string
          description: /etc/machine-id, or a replacement for it. Tells after a reboot whether this is still the same machine.
        bootId:
          type: string
          description: /proc/sys/kernel/random/boot_id.
        namespace:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: Inode number of the network namespace. The kernel can reuse it after the namespace has ended.
        cookie:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: |-
            The kernel's cookie of the namespace (SO_NETNS_COOKIE), which is never reused during a boot. 0: the kernel has no
            cookies (before Linux 5.14).
    Inquiry:
      type: object
      description: The leader's question to an agent about an instance that a caller wants to adopt (see Claim.adopt).
      properties:
        handle:
          $ref: '#/components/schemas/Liveness'
        ports:
          items:
            format: int64
            maximum: 4294967295
            minimum: 0
            type: integer
          type: array
          description: The ports of the claim.
        gpus:
          additionalProperties:
            type: boolean
          type: object
          description: 'The indexes of its GPUs. True: the claim is for the whole GPU.'
    IssueCertificatesRequest:
      type: object
      additionalProperties: false
      properties:
        joinToken:
          type: string
          description: |-
            The join token, as in the header `authorization`. The leader checks it too, because the node that receives the call
            may be a learner, which others do not trust.
        name:
          type: string
          description: The name of the machine, which is that of its worker. The names in its certificates begin with it.
        host:
          type: string
          description: The host name or IP address at which others reach the machine. Its certificate is valid for no other host.
        nodeRequest:
          format: byte
          type: string
          description: 'Signing requests (PKCS #10 in DER format): for the node, and for the agent and the commands. Only their keys count.'
        clientRequest:
          format: byte
          type: string
    IssueCertificatesResponse:
      type: object
      required:
      - ca
      - node
      - client
      properties:
        ca:
          type: string
          description: The certificates in PEM format. The certificate of the CA follows that of the node.
        node:
          type: string
          description: Empty for a machine that is only a worker.
        client:
          type: string
          description: It has the role admin on the machine of a node, and otherwise the role agent.
    KeepAliveRequest:
      type: object
      additionalProperties: false
      properties:
        ids:
          items:
            format: uint64
            pattern: ^[0-9]+$
            type: string
          type: array
          description: The ids of 1 to 1024 leases.
    KeepAliveResponse:
      type: object
      required:
      - renewals
      properties:
        renewals:
          items:
            $ref: '#/components/schemas/LeaseRenewal'
          type: array
          description: The renewed leases, in the order of the request.
    Lease:
      type: object
      description: |-
        A lease ends allocations whose holder has stopped. The holder must renew it with Leases.KeepAlive before `ttl_ms`
        passes. When it ends, its allocations on workers with an agent become LINGERING, and the others end.
      required:
      - id
      - ttlMs
      - allocations
      - owner
      properties:
        id:
          format: uint64
          pattern: ^[0-9]+$
          type: string
        ttlMs:
          format: uint64
          pattern: ^[0-9]+$
          type: string
        allocations:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: The number of allocations on the lease, at most 4096.
        owner:
          type: string
          description: 'The caller that created the lease. Only this caller and operators can use it. Empty: everybody can.'
    LeaseRenewal:
      type: object
      required:
      - id
      - ttlMs
      properties:
        id:
          format: uint64
          pattern: ^[0-9]+$
          type: string
        ttlMs:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: |-
            The lease is valid for this time from the moment of the request, in milliseconds. 0: the lease has ended, or
            belongs to another caller.
    LiftQuarantineRequest:
      type: object
      description: Either `ports` or `gpus` must be set, not both.
      additionalProperties: false
      properties:
        worker:
          type: string
        ports:
          items:
            format: int64
            maximum: 4294967295
            minimum: 0
            type: integer
          type: array
          description: At most 1024 port numbers, all in ranges of the worker.
        gpus:
          items:
            format: int64
            maximum: 4294967295
            minimum: 0
            type: integer
          type: array
          description: Indexes of GPUs of the worker.
    ListCertificatesRequest:
      type: object
      additionalProperties: false
      properties:
        after:
          type: string
          description: 'The last name of the previous page. Empty: the first page.'
    ListCertificatesResponse:
      type: object
      required:
      - certificates
      properties:
        certificates:
          items:
            $ref: '#/components/schemas/Certificate'
          type: array
          description: Empty after the last page.
    ListHistoryRequest:
      type: object
      additionalProperties: false
      properties:
        filter:
          $ref: '#/components/schemas/HistoryFilter'
        read:
          $ref: '#/components/schemas/ReadOptions'
        pageSize:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: 'Maximum number of records in the response, up to 10 000. 0: 1000.'
        pageToken:
          type: string
          description: '`next_page_token` of the previous response, or empty for the first page. Repeat the filter of the first page.'
    ListHistoryResponse:
      type: object
      required:
      - records
      - gaps
      - nextPageToken
      - revision
      properties:
        records:
          items:
            $ref: '#/components/schemas/HistoryRecord'
          type: array
        gaps:
          items:
            $ref: '#/components/schemas/HistoryGap'
          type: array
          description: The gaps that affect the period. If any page has one, records may be missing.
        nextPageToken:
          type: string
        revision:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: The revision of the first page.
    ListLeasesRequest:
      type: object
      additionalProperties: false
      properties:
        read:
          $ref: '#/components/schemas/ReadOptions'
        pageSize:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: 'Maximum number of leases in the response, up to 10 000. 0: 1000.'
        pageToken:
          type: string
          description: '`next_page_token` of the previous response, or empty for the first page.'
    ListLeasesResponse:
      type: object
      required:
      - leases
      - nextPageToken
      - revision
      properties:
        leases:
          items:
            $ref: '#/components/schemas/Lease'
          type: array
        nextPageToken:
          type: string
          description: 'Empty: this is the last page.'
        revision:
          format: uint64
          pattern: ^[0-9]+$
          type: string
    ListMembersRequest:
      type: object
      additionalProperties: false
      properties:
        endpointsOnly:
          type: boolean
          description: Return only ids, roles and endpoints, as this node knows them, without contacting the others.
    ListMembersResponse:
      type: object
      required:
      - members
      - clusterId
      - caller
      properties:
        members:
          items:
            $ref: '#/components/schemas/Member'
          type: array
        sizing:
          allOf:
          - $ref: '#/components/schemas/Sizing'
          description: 'Missing: only operators change the voters.'
        clusterId:
          type: string
        caller:
          type: string
          description: 'With `endpoints_only`: the name of the caller, as in StatusResponse.'
    ListQueueRequest:
      type: object
      description: A request is listed if one of its claims matches all filters that are set.
      additionalProperties: false
      properties:
        worker:
          type: string
          description: The name of a worker. Claims with a selection match only with `selections`.
        selector:
          type: string
          description: A selector on the labels of the claim. Selection.selector describes the syntax.
        namePrefix:
          type: string
        read:
          $ref: '#/components/schemas/ReadOptions'
        pageSize:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: 'Maximum number of requests in the response, up to 10 000. 0: 1000.'
        pageToken:
          type: string
          description: '`next_page_token` of the previous response, or empty for the first page.'
        selections:
          type: boolean
          description: 'With `worker`: also the claims whose selection accepts that worker.'
    ListQueueResponse:
      type: object
      required:
      - requests
      - nextPageToken
      - revision
      properties:
        requests:
          items:
            $ref: '#/components/schemas/WaitingRequest'
          type: array
        nextPageToken:
          type: string
          description: 'Empty: this is the last page.'
        revision:
          format: uint64
          pattern: ^[0-9]+$
          type: string
    ListQuotasRequest:
      type: object
      additionalProperties: false
      properties:
        owner:
          type: string
          description: 'Only this owner, as in SetQuotaRequest. Empty: all that have a quota, members, allocations or requests.'
        read:
          $ref: '#/components/schemas/ReadOptions'
        pageSize:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: 'Maximum number of owners in the response, up to 10 000. 0: 1000.'
        pageToken:
          type: string
          description: '`next_page_token` of the previous response, or empty for the first page.'
    ListQuotasResponse:
      type: object
      required:
      - owners
      - nextPageToken
      - revision
      properties:
        owners:
          items:
            $ref: '#/components/schemas/OwnerQuota'
          type: array
        defaultQuota:
          $ref: '#/components/schemas/Quota'
        nextPageToken:
          type: string
          description: 'Empty: this is the last page.'
        revision:
          format: uint64
          pattern: ^[0-9]+$
          type: string
    ListRequest:
      type: object
      description: Filters that are set must all match. An empty filter matches every allocation.
      additionalProperties: false
      properties:
        worker:
          type: string
          description: The name of a worker.
        selector:
          type: string
          description: A selector on the labels of the allocation. Selection.selector describes the syntax.
        phase:
          $ref: '#/components/schemas/Phase'
        namePrefix:
          type: string
        read:
          $ref: '#/components/schemas/ReadOptions'
        pageSize:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: 'Maximum number of allocations in the response, up to 10 000. 0: 1000.'
        pageToken:
          type: string
          description: |-
            `next_page_token` of the previous response, or empty for the first page. Repeat the filters and read options of
            the first page.
        port:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: 'Only allocations that hold this port, on any worker. 0: no filter.'
        mine:
          type: boolean
          description: Only allocations that the caller has requested.
    ListResponse:
      type: object
      required:
      - allocations
      - nextPageToken
      - revision
      properties:
        allocations:
          items:
            $ref: '#/components/schemas/Allocation'
          type: array
          description: in order of name
        nextPageToken:
          type: string
          description: 'Pass it as `page_token` to get the next page. Empty: this is the last page.'
        revision:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: The revision that the listing shows. It is the same for all pages.
    ListServicesRequest:
      type: object
      additionalProperties: false
      properties:
        name:
          type: string
          description: 'Only the services with this name, each with its servers. Several callers can have one. Empty: all, without servers.'
        pageSize:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: As in ListRequest.
        pageToken:
          type: string
    ListServicesResponse:
      type: object
      required:
      - services
      - nextPageToken
      - revision
      properties:
        services:
          items:
            $ref: '#/components/schemas/Service'
          type: array
        nextPageToken:
          type: string
          description: As in ListResponse.
        revision:
          format: uint64
          pattern: ^[0-9]+$
          type: string
    ListTokensRequest:
      type: object
      additionalProperties: false
      properties: {}
    ListTokensResponse:
      type: object
      required:
      - tokens
      - revision
      properties:
        tokens:
          items:
            $ref: '#/components/schemas/AccessToken'
          type: array
        revision:
          format: uint64
          pattern: ^[0-9]+$
          type: string
    ListUsageRequest:
      type: object
      description: Filters that are set must all match.
      additionalProperties: false
      properties:
        worker:
          type: string
          description: The name of a worker.
        selector:
          type: string
          description: A selector on the labels of the worker. Selection.selector describes the syntax.
        pageSize:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: 'Maximum number of workers in the response, up to 10 000. 0: 1000.'
        pageToken:
          type: string
          description: '`next_page_token` of the previous response, or empty for the first page.'
    ListUsageResponse:
      type: object
      required:
      - workers
      - nextPageToken
      - revision
      properties:
        workers:
          items:
            $ref: '#/components/schemas/WorkerUsage'
          type: array
          description: in order of name
        nextPageToken:
          type: string
          description: 'Empty: this is the last page.'
        revision:
          format: uint64
          pattern: ^[0-9]+$
          type: string
    ListWorkersRequest:
      type: object
      additionalProperties: false
      properties:
        selector:
          type: string
          description: 'Only workers with matching labels. Selection.selector describes the syntax. Empty: all workers.'
        read:
          $ref: '#/components/schemas/ReadOptions'
        pageSize:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: 'Maximum number of workers in the response, up to 10 000. 0: 1000.'
        pageToken:
          type: string
          description: '`next_page_token` of the previous response, or empty for the first page.'
    ListWorkersResponse:
      type: object
      required:
      - workers
      - nextPageToken
      - revision
      properties:
        workers:
          items:
            $ref: '#/components/schemas/Worker'
          type: array
          description: in order of name
        nextPageToken:
          type: string
          description: 'Empty: this is the last page.'
        revision:
          format: uint64
          pattern: ^[0-9]+$
          type: string
    Liveness:
      type: object
      description: |-
        Identifies an operating-system object that exists exactly as long as the instance. The worker's agent checks it,
        and the cluster frees the allocation after it is gone. Without a handle, the agent can check only ports, GPUs, and
        whether a process has the variables PORTWARDEN_NAME and PORTWARDEN_TOKEN of the allocation.
      properties:
        bootId:
          type: string
          description: 'The boot on which the object exists: /proc/sys/kernel/random/boot_id of the worker.'
        process:
          allOf:
          - $ref: '#/components/schemas/Process'
          description: One of `process`, `cgroup`, `container`. Exactly one must be set.
        cgroup:
          type: string
          description: |-
            Path of a cgroup below the root of the cgroup file system.

            One of `process`, `cgroup`, `container`. Exactly one must be set.
        container:
          type: string
          description: |-
            Id of a container: 12 to 64 hexadecimal digits in lower case.

            One of `process`, `cgroup`, `container`. Exactly one must be set.
    Load:
      type: object
      description: How busy the cluster is. With more than 1000 workers, the numbers can be a second old.
      required:
      - gpus
      - freeGpus
      - waiting
      properties:
        gpus:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: The GPUs of all workers.
        freeGpus:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: |-
            The GPUs of READY workers that have no holder, kept place, quarantine or foreign process, and are not reserved for a
            waiting request.
        waiting:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: The requests in the queue.
    Member:
      type: object
      required:
      - id
      - role
      - state
      - endpoint
      - peerEndpoint
      - applied
      - lag
      - version
      - pending
      - spare
      - name
      properties:
        id:
          format: uint64
          pattern: ^[0-9]+$
          type: string
        role:
          type: string
          description: '"voter" or "learner".'
        state:
          type: string
          description: '"leader", "follower", "candidate" or "unreachable". Empty with `endpoints_only`.'
        endpoint:
          type: string
          description: HOST:PORT for clients.
        peerEndpoint:
          type: string
          description: HOST:PORT for the other members.
        applied:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: Index of the last log entry that the member has applied. 0 if it is unreachable.
        lag:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: Number of log entries that the member has not applied yet.
        version:
          type: string
          description: The version of portwarden on the member. Empty if it is unreachable.
        pending:
          type: boolean
          description: The member was added with AddMember, and its node has not started yet.
        spare:
          type: boolean
          description: 'A learner of a cluster that keeps its size: it can become a voter without an operator.'
        replacedInMs:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: The voter or its disk is down, and a spare can replace it after this time. Missing if both work, or is never replaced.
        name:
          type: string
          description: The name of its machine, which is that of its worker, or else the name in its certificate. Empty without TLS.
    MemberRequest:
      type: object
      additionalProperties: false
      properties:
        id:
          format: uint64
          pattern: ^[0-9]+$
          type: string
    MemoryInUse:
      type: object
      description: 'The host memory that the processes of an allocation use: their proportional set size, without the pages of files.'
      properties:
        firstToken:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: of the allocation
        usedBytes:
          format: uint64
          pattern: ^[0-9]+$
          type: string
    Obstacle:
      type: object
      description: A fact that keeps a service from being complete.
      required:
      - kind
      - name
      - worker
      - message
      properties:
        kind:
          $ref: '#/components/schemas/Obstacle.Kind'
        name:
          type: string
          description: 'The allocation or waiting request that the fact concerns, and its worker. Empty: none.'
        worker:
          type: string
        exitCode:
          format: int32
          type: integer
          description: Only with START_FAILED, if the server has exited.
        message:
          type: string
          description: The fact as a sentence for people.
    Obstacle.Kind:
      enum:
      - KIND_UNSPECIFIED
      - DISAGREEMENT
      - START_FAILED
      - QUEUED
      - REFUSED
      - NO_ROOM
      - NOT_SERVING
      - SETTLING
      - FOREIGN_SERVER
      - SLOW_CALLER
      type: string
      description: |-
        Clients must accept kinds of later versions.

        - `DISAGREEMENT`: A recent call had another count, version or claim.
        - `START_FAILED`: A server of the caller's version has ended or become unhealthy before `min_ready_ms`, or no `run` has collected it. The release of a grant that no `run` has collected counts too.
        - `QUEUED`: A claim waits in the queue.
        - `REFUSED`: The claim can neither be granted nor wait, for example because no GPU is large enough.
        - `NO_ROOM`: A server should be replaced, but keeps running. No extra server fits, and it is not safe to stop this one first.
        - `NOT_SERVING`: A server is UNHEALTHY, UNKNOWN or UNREACHABLE.
        - `SETTLING`: The next step waits until the servers or the calls have been stable for long enough.
        - `FOREIGN_SERVER`: An allocation has the name and the labels of a server, but belongs to another identity. It does not count. After a restore, this can be a server whose `run` has other credentials than its scheduler. It is also set if a revoked token has left servers under this service's name. A new service and `stop_all` then wait for their end.
        - `SLOW_CALLER`: More than 45 s have recently passed between two calls. Steps are slower, and no working server stops before its replacement is proven.
    OwnerQuota:
      type: object
      description: The quota of an owner, and how much of it is in use. Preemptible allocations do not count.
      required:
      - owner
      - members
      - gpus
      - gpuMemoryBytes
      - ports
      - waiting
      - preemptibleGpus
      - preemptiblePorts
      - cpus
      - memoryBytes
      properties:
        owner:
          type: string
          description: As in Allocation.owner.
        quota:
          allOf:
          - $ref: '#/components/schemas/Quota'
          description: Only the limits that were set for this owner.
        members:
          items:
            type: string
          type: array
          description: The members of a team.
        gpus:
          format: uint64
          pattern: ^[0-9]+$
          type: string
        gpuMemoryBytes:
          format: uint64
          pattern: ^[0-9]+$
          type: string
        ports:
          format: uint64
          pattern: ^[0-9]+$
          type: string
        waiting:
          format: uint64
          pattern: ^[0-9]+$
          type: string
        preemptibleGpus:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: The GPUs and ports of preemptible allocations. The other fields and the quota do not count them.
        preemptiblePorts:
          format: uint64
          pattern: ^[0-9]+$
          type: string
        cpus:
          format: uint64
          pattern: ^[0-9]+$
          type: string
        memoryBytes:
          format: uint64
          pattern: ^[0-9]+$
          type: string
    Phase:
      enum:
      - PHASE_UNSPECIFIED
      - RESERVED
      - BOUND
      - LINGERING
      type: string
      description: |-
        The life cycle of an allocation: it is RESERVED when it is granted, BOUND after Confirm, and ends with Release.

        On a worker with an agent, an allocation becomes LINGERING when its confirm deadline passes or its lease ends. On a
        worker without an agent it ends at that moment, and its ports are free.

        - `RESERVED`: Granted. The instance is starting and has not been confirmed yet.
        - `BOUND`: Confirmed by its holder.
        - `LINGERING`: The holder has missed its confirm deadline or lost its lease, but the instance may still run. It keeps its ports and GPUs until the worker's agent has evidence that it has ended. Confirm brings it back to BOUND. An allocation also lingers after a release, while its instance may still use its GPUs (see Allocator.Release). It cannot be confirmed then.
    Policy:
      enum:
      - BINPACK
      - SPREAD
      type: string
      description: |-
        Which worker or GPU is chosen if a claim fits on several.

        - `BINPACK`: The one with the least free capacity. Keeps other workers empty for large claims.
        - `SPREAD`: The worker with the fewest servers of the same owner and label `app`, and then the most free capacity.
    Port:
      type: object
      description: A port that an allocation holds.
      required:
      - name
      - range
      - number
      properties:
        name:
          type: string
          description: from the port request
        range:
          type: string
          description: the worker's range that has the port
        number:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
    PortInUse:
      type: object
      additionalProperties: false
      properties:
        number:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
        listening:
          type: boolean
          description: 'A socket accepts connections or datagrams on the port. False: it is only the local end of a connection.'
        pid:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: 'A process that has the socket open. 0: unknown.'
    PortPeriod:
      type: object
      description: The time during which an allocation held a port, or a block of contiguous ports.
      required:
      - name
      - range
      - number
      - count
      - fromMs
      - untilMs
      properties:
        name:
          type: string
          description: As in Port.
        range:
          type: string
        number:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
        count:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: The number of ports from `number` on. It is 1 unless the claim requested contiguous ports.
        fromMs:
          format: uint64
          pattern: ^[0-9]+$
          type: string
        untilMs:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: '0: the allocation still holds the ports.'
    PortRange:
      type: object
      properties:
        name:
          type: string
        first:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
        last:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: inclusive
    PortRequest:
      type: object
      description: Requests ports of one range of the worker. Each granted port is reserved for both TCP and UDP.
      additionalProperties: false
      properties:
        name:
          type: string
          description: 'A name for the ports, such as "http", unique in the claim. It is returned in Port.name. Empty: no name.'
        range:
          type: string
          description: 'The name of the range. Empty: the worker''s first range, or for `specific` the range that has the port.'
        count:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: |-
            This number of ports, 1 to 1024, which need not be contiguous.

            One of `count`, `specific`, `contiguous`. Exactly one must be set.
        specific:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: |-
            Exactly this port, 1 to 65 535.

            One of `count`, `specific`, `contiguous`. Exactly one must be set.
        contiguous:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: |-
            This number of contiguous ports, 1 to 1024.

            One of `count`, `specific`, `contiguous`. Exactly one must be set.
        first:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: 'With `contiguous`: the number of the first port. 0: the cluster chooses it.'
    Problem:
      type: object
      description: Something that needs the attention of an operator. Decide by `kind` and `subject`, because the wording can change.
      required:
      - kind
      - text
      - advice
      - concernsTable
      properties:
        kind:
          $ref: '#/components/schemas/Problem.Kind'
        subject:
          allOf:
          - $ref: '#/components/schemas/Problem.Subject'
          description: 'Missing: the problem concerns no single object, or its kind is unspecified.'
        text:
          type: string
          description: What is wrong, as text for people.
        advice:
          type: string
          description: What to do about it, as text for people. Commands are in backquotes. Empty if the kind is unspecified.
        concernsTable:
          type: boolean
          description: The problem is among `table_problems`, so it does not make the restart of a node unsafe.
    Problem.Kind:
      enum:
      - KIND_UNSPECIFIED
      - NOT_BOOTSTRAPPED
      - NO_QUORUM
      - NO_LEADER
      - MEMBERSHIP_CHANGING
      - CHECK_INCOMPLETE
      - FEATURE_LEVEL_OUTDATED
      - TWO_CLUSTERS
      - PREDECESSOR_RUNS
      - CLUSTER_REPLACED
      - TWO_VOTERS
      - ONE_VOTER
      - CA_KEY_LOST
      - CREDENTIALS_UNCONFIRMED
      - MEMBER_PENDING
      - MEMBER_UNREACHABLE
      - MEMBER_CUT_OFF
      - MEMBER_NOT_REPLICATING
      - MEMBER_LAGS
      - MEMBER_RECOVERING
      - MEMBER_DATA_OUTDATED
      - LINK_BLOCKED
      - CERTIFICATE_REFUSED
      - CERTIFICATE_FILES_UNUSABLE
      - DISK_HANGS
      - DISK_LOW
      - ALLOCATIONS_REFUSED
      - LARGE_MESSAGES_LOST
      - MEMBER_LACKS_CPU
      - MEMBER_TABLE_DIFFERS
      - BACKUP_FAILS
      - WORKER_LOST
      - WORKER_UNVERIFIED
      - AGENT_CANNOT_OBSERVE
      - ENFORCEMENT_GAP
      - RANGE_FULL
      - RANGE_NEARLY_FULL
      - PORT_TAKEN
      - GPU_QUARANTINED
      - GPU_IDLE
      - GPU_FOREIGN_PROCESS
      - GPU_FINDING
      - RANGES_OVERLAP
      - GRANT_LOST
      - ALLOCATION_LINGERS
      - ALLOCATION_OVERDUE
      - ALLOCATION_END_UNPROVEN
      - REQUEST_WAITS
      - ACCOUNT_AT_LIMIT
      - ALLOCATION_HAS_ORPHANS
      - ALLOCATION_KEPT_BY_PROCESS
      type: string
      description: |-
        Later versions add kinds. A problem with an unknown kind is still a problem: show its text and its advice.

        - `NOT_BOOTSTRAPPED`: The cluster waits for its first members.
        - `NO_QUORUM`: The node reaches no majority of the voters, and has no sign of a leader.
        - `NO_LEADER`: The node reaches a majority of the voters, and none of them leads.
        - `MEMBERSHIP_CHANGING`: A change of the members is in progress.
        - `CHECK_INCOMPLETE`: The node has found no fault of a member, but lacks some evidence of its health.
        - `FEATURE_LEVEL_OUTDATED`: The node supports a higher feature level than the cluster has.
        - `TWO_CLUSTERS`: The nodes belong to two clusters, which may grant the same ports and GPUs.
        - `PREDECESSOR_RUNS`: A node of a cluster that this one has replaced is still running.
        - `CLUSTER_REPLACED`: Another cluster has replaced this one: a client reports it, or it runs at the address of a member.
        - `TWO_VOTERS`: The cluster has a size of three or more, and only two voters. It stops if one of them restarts.
        - `ONE_VOTER`: The cluster has a size of three or more, and a second member, but only one voter. It stops if that one restarts.
        - `CA_KEY_LOST`: No voter of a cluster of `portwarden up` has the key of the CA. No machine can join, or renew its certificates.
        - `CREDENTIALS_UNCONFIRMED`: The cluster has inherited access tokens or certificates of clients, and no operator has confirmed them.
        - `MEMBER_PENDING`: The member was added, and its node has not joined yet.
        - `MEMBER_UNREACHABLE`: No other member can reach the member. The subject also has the worker of its machine, if that is LOST.
        - `MEMBER_CUT_OFF`: The node that responds reaches no majority or no leader, although the cluster has a leader.
        - `MEMBER_NOT_REPLICATING`: The member runs, but does not accept the leader's heartbeats or log entries.
        - `MEMBER_LAGS`: The member is many log entries behind, or has been behind for 10 s without progress.
        - `MEMBER_RECOVERING`: The member has restarted, and has not yet applied all that it had before.
        - `MEMBER_DATA_OUTDATED`: The member may have started on an old copy of its data directory, and does not vote.
        - `LINK_BLOCKED`: The member cannot call another one, although both run.
        - `CERTIFICATE_REFUSED`: Other members refuse the member's certificate for new connections.
        - `CERTIFICATE_FILES_UNUSABLE`: The member's certificate files have changed, and it cannot use them.
        - `DISK_HANGS`: A write to the member's log has waited for 5 s or more.
        - `DISK_LOW`: The member's disk is nearly full.
        - `ALLOCATIONS_REFUSED`: The cluster refuses new allocations, because disks are nearly full.
        - `LARGE_MESSAGES_LOST`: Small messages arrive between some members, and large ones do not. The usual cause is a wrong MTU.
        - `MEMBER_LACKS_CPU`: The member has waited for a processor for a third of the last 10 s.
        - `MEMBER_TABLE_DIFFERS`: The member is down, and its table differed from those of the others. A node exits in that case.
        - `BACKUP_FAILS`: The last scheduled backup of the member has failed or hangs, or its mount is missing. The problem has `concerns_table`.
        - `WORKER_LOST`: The agent of the worker does not report.
        - `WORKER_UNVERIFIED`: Nobody has checked the worker since a restore.
        - `AGENT_CANNOT_OBSERVE`: The agent reports, but cannot observe its host or a part of it.
        - `ENFORCEMENT_GAP`: The agent cannot enforce all grants.
        - `RANGE_FULL`: A range of the worker has no free port.
        - `RANGE_NEARLY_FULL`: Less than a tenth of a range is free.
        - `PORT_TAKEN`: Another process uses a port that an allocation holds.
        - `GPU_QUARANTINED`: A GPU of the worker is quarantined.
        - `GPU_IDLE`: The allocation leaves a GPU idle for which a request waits.
        - `GPU_FOREIGN_PROCESS`: A process without a grant uses a GPU that an allocation holds.
        - `GPU_FINDING`: The agent reports a GPU that the worker's spec lacks, or a process that keeps an ended allocation on its GPU.
        - `RANGES_OVERLAP`: The worker manages ports that another one manages at the same address. Versions before 0.8.0 have accepted such ranges.
        - `GRANT_LOST`: A live program shows a grant that a restore has lost. Its ports and GPUs are withheld.
        - `ALLOCATION_LINGERS`: The allocation has been LINGERING for too long.
        - `ALLOCATION_OVERDUE`: The allocation was asked to end, and has not ended in time.
        - `ALLOCATION_END_UNPROVEN`: The allocation shows no sign of life, but its agent cannot prove that it has ended.
        - `REQUEST_WAITS`: A request has waited in the queue for more than 6 hours.
        - `ACCOUNT_AT_LIMIT`: An ordinary Unix account is at or near one of its limits.
        - `ALLOCATION_HAS_ORPHANS`: The allocation's `portwarden run` and its program have ended, and an orphaned process keeps its ports and GPUs.
        - `ALLOCATION_KEPT_BY_PROCESS`: The allocation's start has failed or its ports are closed, but a live process still has its variables.
    Problem.Subject:
      type: object
      description: The objects that a problem concerns. For several of one type, such as three full ranges, this has one of them.
      properties:
        member:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: The id of a member.
        worker:
          type: string
        allocation:
          type: string
          description: The name of an allocation, or of a request in the queue.
        account:
          type: string
          description: A Unix account, as in Allocation.granted_by.
    Process:
      type: object
      description: A process. The start time tells it from a later process with the same pid.
      properties:
        pid:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
        startTicks:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: 'Field 22 of /proc/PID/stat: its start time, in clock ticks since the boot.'
    Progress:
      type: object
      description: |-
        Compares a service with the request of one caller. A server with several ranks counts once. It is ACTIVE if its rank 0
        is, and all its other ranks have started.
      required:
      - count
      - ready
      - upToDate
      - complete
      - obstacles
      - summary
      - proven
      properties:
        count:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: 'The number of servers that the cluster aims for: the highest count of the recent calls.'
        ready:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: The number of ACTIVE servers.
        upToDate:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: The number of ACTIVE servers that have the caller's version and claim.
        complete:
          type: boolean
          description: |-
            The service has exactly the servers that the caller has requested. All are ACTIVE, and none has to move. A new server
            can still fail: a deployment has succeeded once `proven` also equals `count`.
        obstacles:
          items:
            $ref: '#/components/schemas/Obstacle'
          type: array
          description: The facts that delay the service, with at most one example of each kind.
        summary:
          type: string
          description: All of this as a sentence for people, such as "3 of 4 ready; the last failed start, on gpu2, exited with 1".
        proven:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: The number of `up_to_date` servers that have passed all their checks for `min_ready_ms`.
    QuarantineRequest:
      type: object
      description: Either `ports` or `gpus` must be set, not both.
      additionalProperties: false
      properties:
        worker:
          type: string
        ports:
          items:
            format: int64
            maximum: 4294967295
            minimum: 0
            type: integer
          type: array
          description: At most 1024 port numbers, all in ranges of the worker.
        reason:
          type: string
          description: Shown with the quarantine. At most 256 bytes.
        gpus:
          items:
            format: int64
            maximum: 4294967295
            minimum: 0
            type: integer
          type: array
          description: Indexes of GPUs of the worker.
    QuarantineSource:
      enum:
      - OPERATOR
      - CONFLICT
      - OBSERVED
      type: string
      description: |-
        The source of a quarantine decides how it ends.

        - `OPERATOR`: An operator set it with Workers.Quarantine. Only an operator can lift it.
        - `CONFLICT`: A holder reported the port with Allocator.ReportConflict. It ends once the worker's agent sees the port free. On a worker without an agent it ends after `serve --quarantine` (default 5 min).
        - `OBSERVED`: The worker's agent found the port or GPU in use without an allocation, or found that the GPU fails. It ends once the agent finds the port free or the GPU usable.
    QuarantinedPort:
      type: object
      description: A port that is not granted, because something outside of the cluster may use it.
      required:
      - number
      - reason
      - since
      - source
      properties:
        number:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
        reason:
          type: string
        since:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: revision
        source:
          $ref: '#/components/schemas/QuarantineSource'
    Quota:
      type: object
      description: Limits what an owner holds. An absent limit has the value of the default quota, and does not apply if that has none.
      properties:
        gpus:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: A shared GPU counts as one, however many shares of it the owner has.
        gpuMemoryBytes:
          format: uint64
          pattern: ^[0-9]+$
          type: string
        ports:
          format: uint64
          pattern: ^[0-9]+$
          type: string
        maxPriority:
          format: int32
          type: integer
          description: |-
            The highest priority that the owner can request. The default is 0 for Unix users who are not
            operators.
        maxWaiting:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: The number of waiting requests.
        maxTimeMs:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: |-
            The default and the maximum for the time limit of later grants with GPUs. 0: no limit. The value of the default quota
            applies only to Unix users.
        maxIdleMs:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: |-
            An allocation whose GPUs were idle for this long is asked to end if a waiting request of another owner then fits. 0: no
            limit. The value of the default quota applies only to Unix users.
        maxGraceMs:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: The `grace_ms` of a stop by the cluster. The default is 5 min.
        cpus:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: CPUs and host memory, as the claims request them.
        memoryBytes:
          format: uint64
          pattern: ^[0-9]+$
          type: string
    RangeUse:
      type: object
      description: 'How the ports of one range are used: free + held + quarantined_count + reserved + closing_count = managed.'
      required:
      - name
      - first
      - last
      - managed
      - free
      - held
      - reserved
      - quarantined
      - quarantinedCount
      - closing
      - closingCount
      - kept
      properties:
        name:
          type: string
        first:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
        last:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
        managed:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: all ports of the range
        free:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: ports that can be granted now
        held:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: ports that allocations hold
        reserved:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: ports that WorkerSpec.reserved excludes
        quarantined:
          items:
            $ref: '#/components/schemas/QuarantinedPort'
          type: array
          description: At most 2048 for all ranges of the worker together. `quarantined_count` has the full number.
        quarantinedCount:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
        closing:
          items:
            format: int64
            maximum: 4294967295
            minimum: 0
            type: integer
          type: array
          description: |-
            Released ports that the worker's agent has not seen closed yet, or that are still kept for their last holder.
            At most 2048 for all ranges of the worker together. `closing_count` has the full number.
        closingCount:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
        kept:
          items:
            format: int64
            maximum: 4294967295
            minimum: 0
            type: integer
          type: array
          description: The ports in `closing` that the agent has seen closed. Only their last holders can claim them, for up to 3 s.
    Rank:
      type: object
      description: |-
        One part of a server on several machines. Rank 0 has the name of the server, such as `llm-3fa9c1-2.1b7`. Rank 1 is then
        `llm-3fa9c1-2.rank1.1b7`.

        Only rank 0 is listed in service discovery. If one rank ends, is unlisted or is asked to end, all get a `stop` mark.
      required:
      - number
      - nodes
      - server
      - portsFinal
      properties:
        number:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: From 0 to `nodes` - 1. The label `portwarden/rank` has this value.
        nodes:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: The number of ranks of the server. The label `portwarden/nodes` has this value.
        server:
          type: string
          description: The name of rank 0.
        portsFinal:
          type: boolean
          description: The ports of this rank can no longer be replaced. No program of the server starts before all its ranks have this.
    ReadOptions:
      type: object
      description: |-
        How fresh the data of a response must be. The default is a linearizable read: the response shows every change that
        was acknowledged before the call.
      additionalProperties: false
      properties:
        stale:
          type: boolean
          description: Read from this node's own copy of the data, without the leader. The copy can lag; the response has its revision.
        minRevision:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: |-
            With `stale`: wait until the copy has reached this revision. UNAVAILABLE if it does not before the deadline. Must
            be 0 without `stale`.
    ReconcileRequest:
      type: object
      additionalProperties: false
      properties:
        service:
          type: string
          description: |-
            The name of the service: 1 to 128 characters, as in Claim.name. The names of its servers begin with it and a `-`. Their
            labels `portwarden/service` and, unless the claim sets it, `app` have this value.
        count:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: The number of servers, 1 to 1000. It must be 0 with `stop_all`, and only then.
        version:
          type: string
          description: |-
            Identifies the command of the servers: 1 to 128 characters, as in Claim.name. Versions have no order. A server is
            outdated once no replica sends its version and its claim. Its label `portwarden/version` has this value.
        claim:
          allOf:
          - $ref: '#/components/schemas/Claim'
          description: |-
            The resources of one server, with at most 28 labels. With `nodes`, they are those of one rank, with at most 26 labels.
            It must not set `name`, `uid`, `slot`, `lease`, `bound`, `adopt`, `ready`, `confirm_within_ms`, `known_revision` or
            `distinct_worker`, and `holder` is always a handover. Its `prefer` is no part of the version.

            The servers are spread over the workers, whatever `select.policy` is. `gpus.policy` defaults to BINPACK.
        priority:
          format: int32
          type: integer
          description: As in AllocateRequest. A change affects only later starts.
        minReadyMs:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: |-
            The time for which a new server must pass all its health checks to be *proven*, 1 s to 24 h. A server that is
            UNHEALTHY for this long is replaced too. 0: 60 s.
        stopAll:
          type: boolean
          description: Stops all servers. The request then needs only `service`, and must have no `count`. Repeat it until the progress is `complete`.
        maxSurge:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: |-
            The most servers above `count` during a rollout or a drain, 0 to 1000. Absent: 1. Until a version has a proven
            server, only one server is replaced. If replicas disagree, the lowest value applies.
        maxUnavailable:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: |-
            The most working servers that a rollout or a drain takes away below `count`, 0 to 1000. Absent: 1. A server stops
            before its replacement is proven only if `max_surge` is 0, or allows another server for which there is no place or
            quota. The two must not both be 0. If the lowest values of the replicas are, `max_surge` is 1.
    ReconcileResponse:
      type: object
      required:
      - toStart
      - servers
      - revision
      properties:
        toStart:
          items:
            $ref: '#/components/schemas/Allocation'
          type: array
          description: |-
            The grants that this caller must start now, each on its `worker`. They have the caller's version and claim. If no `run`
            collects a grant within a few seconds, a later response has it again. Only one `run` can collect it. Each rank of a
            server is a grant.
        servers:
          items:
            $ref: '#/components/schemas/Allocation'
          type: array
          description: |-
            The allocations of the service in any state, in order of their servers' names and of their ranks. The list is cut at
            2 MiB.
        progress:
          $ref: '#/components/schemas/Progress'
        revision:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: The revision that this response shows. It includes the steps of the call.
    RegisterRequest:
      type: object
      additionalProperties: false
      properties:
        name:
          type: string
          description: '1 to 253 characters of A-Z a-z 0-9 - . _ : /, the first and the last a letter or digit.'
        spec:
          $ref: '#/components/schemas/WorkerSpec'
    ReleaseRequest:
      type: object
      additionalProperties: false
      properties:
        name:
          type: string
        token:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: |-
            The holder releases its own allocation, with the token from AllocateResponse.

            One of `token`, `force`. Exactly one must be set.
        force:
          allOf:
          - $ref: '#/components/schemas/Force'
          description: |-
            An operator releases the allocation of somebody else.

            One of `token`, `force`. Exactly one must be set.
        closed:
          type: boolean
          description: |-
            With `token`: the caller has checked that the ports are closed, by binding them, so they can be granted again at
            once. If false, the worker's agent must see them closed first. This does not state that the instance has ended: a
            server closes its ports before it frees its GPUs. Ignored with `force`.
        mayRun:
          type: boolean
          description: |-
            With `token`: the instance may still run, so its GPUs and host memory need evidence from the worker's agent.
            `closed` and `now` must be false. Ignored with `force`.
        now:
          type: boolean
          description: |-
            The caller states that the instance has ended, so its GPUs and host memory are free at once.

            A holder sets this only if all processes of the instance have ended, or if the instance is the holder's own process.
            The exit of a server does not show that, because its children can keep the GPU. In doubt, leave the check to the agent.
            An operator sets it with `force` if the worker's agent is dead.
        exitCode:
          format: int32
          type: integer
          description: |-
            With `token`: the exit code of the instance, for the history. It implies `now`, and `may_run` must be false.
            Ignored with `force`.
        forGood:
          type: boolean
          description: |-
            The server will not restart, so its slot keeps no place, and other claims get the GPUs, CPUs and memory at once. This
            also works after the allocation has ended, and concerns only the place of the allocation with this token. `force`
            implies it.
    ReleaseResponse:
      type: object
      required:
      - released
      - revision
      - lingering
      - placeEnded
      properties:
        released:
          type: boolean
          description: 'False: there was no such allocation.'
        allocation:
          allOf:
          - $ref: '#/components/schemas/Allocation'
          description: The allocation with the state ENDED, or with `lingering` as it is now. Absent if `released` is false.
        revision:
          format: uint64
          pattern: ^[0-9]+$
          type: string
        lingering:
          type: boolean
          description: The allocation still exists, because its instance may still run.
        placeEnded:
          type: boolean
          description: There was no such allocation, but the call has ended the place that its slot had kept.
    RemoveMemberRequest:
      type: object
      additionalProperties: false
      properties:
        id:
          format: uint64
          pattern: ^[0-9]+$
          type: string
        force:
          type: boolean
          description: |-
            Remove the member even if fewer than a majority of the remaining voters are reachable. The cluster then accepts
            no writes until enough of them are back. With `name`, this instead ends the allocations of the machine.
            In both forms, it also removes a voter without which allocations stop for lack of disk space.
        name:
          type: string
          description: The name of a machine, in place of `id`.
    RemoveRequest:
      type: object
      additionalProperties: false
      properties:
        name:
          type: string
        force:
          allOf:
          - $ref: '#/components/schemas/Force'
          description: Release all allocations of the worker first.
    RemoveResponse:
      type: object
      required:
      - removed
      - revision
      properties:
        removed:
          type: boolean
          description: 'False: there was no such worker.'
        revision:
          format: uint64
          pattern: ^[0-9]+$
          type: string
    ReportChecksRequest:
      type: object
      additionalProperties: false
      properties:
        name:
          type: string
          description: The name and the uid of the allocation.
        uid:
          type: string
        passedForMs:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: 'The time from the first to the last check that has passed since the last failure. Absent: the last check has failed.'
    ReportChecksResponse:
      type: object
      properties: {}
    ReportConflictRequest:
      type: object
      additionalProperties: false
      properties:
        name:
          type: string
        token:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: The token from AllocateResponse.
        version:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: 'The version of the allocation that the caller has seen last. 0: do not check.'
        port:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: The port that is in use.
        orKeep:
          type: boolean
          description: |-
            The holder prefers another port but can use this one, for example while old connections on it are in TIME_WAIT. If
            there is no replacement, the call changes nothing and responds with `kept`.
        alsoInUse:
          items:
            format: int64
            maximum: 4294967295
            minimum: 0
            type: integer
          type: array
          description: |-
            Further ports of the worker that are in use, at most 65 535. They are not quarantined, but granted last. The cluster
            also replaces those that the allocation holds, until it has had 32 replaced ports. If too few unlisted ports are free,
            `or_keep` applies, or else the list is ignored.
    ReportConflictResponse:
      type: object
      required:
      - reclaimed
      - reason
      - revision
      - kept
      properties:
        allocation:
          allOf:
          - $ref: '#/components/schemas/Allocation'
          description: The allocation with its new port. With `reclaimed`, it is ENDED, or STOPPING while its instance may still run.
        reclaimed:
          type: boolean
          description: No other port was available, so the cluster has released the allocation.
        reason:
          type: string
          description: Why it was reclaimed or has kept its port. Empty otherwise.
        revision:
          format: uint64
          pattern: ^[0-9]+$
          type: string
        kept:
          type: boolean
          description: 'With `or_keep`: no other port was available, so the allocation is unchanged and its port is not quarantined.'
    ReportRequest:
      type: object
      additionalProperties: false
      properties:
        worker:
          type: string
        identity:
          allOf:
          - $ref: '#/components/schemas/Identity'
          description: The network namespace and boot on which the agent runs. Required.
        revision:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: |-
            The revision of the agent's copy of the data before it took the sample. The sample decides nothing about
            allocations and quarantines that changed later.
        sample:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: A number that rises with each sample of one run of the agent, from any start value.
        ports:
          items:
            $ref: '#/components/schemas/PortInUse'
          type: array
          description: All ports in the worker's ranges that are the local port of a socket of any process. At most 65 535.
        handles:
          items:
            $ref: '#/components/schemas/HandleState'
          type: array
          description: The state of each liveness handle that the agent can check. At most 16 384.
        gpus:
          items:
            $ref: '#/components/schemas/GpuInUse'
          type: array
          description: The worker's GPUs that respond. Empty without a driver.
        drift:
          items:
            $ref: '#/components/schemas/Drift'
          type: array
          description: Differences between the worker and the data of the cluster, for metrics and `status`. At most 1024.
        run:
          type: string
          description: |-
            A random id of this run of the agent, at most 128 bytes. It shows the leader that the agent was restarted, or
            that two agents report for one worker. In that case, only the reports of the one that started last count. Empty:
            the agent gives way to any other that has an id.
        gpuFaults:
          items:
            $ref: '#/components/schemas/GpuFault'
          type: array
          description: |-
            The worker's GPUs that must not be granted: the driver does not list them, they do not respond, or they need a reset.
            The agent has no information about a GPU that is neither here nor in `gpus`.
        closed:
          items:
            type: string
          type: array
          description: |-
            Names of allocations whose ports are all closed now, although this run of the agent has seen one of them in use
            before. Ports that it has never seen in use prove nothing: they may be in use where the agent cannot see it. At
            most 16 384.
        findings:
          items:
            $ref: '#/components/schemas/Finding'
          type: array
          description: The answers to the inquiries in the last response. At most 16.
        gpusPending:
          type: boolean
          description: The worker has a GPU driver, which has not responded for some GPUs. They may be in use.
        unknown:
          type: string
          description: |-
            What the agent has been unable to determine in several consecutive samples, and the way out, for `status`. The node
            keeps 512 characters. An agent that cannot sample its host at all reports only this, with `revision` 0.
        emptied:
          items:
            format: uint64
            pattern: ^[0-9]+$
            type: string
          type: array
          description: |-
            The tokens of the allocations whose cgroups an enforcing agent had found empty before it took the sample. Their
            containers have ended, too. At most 16 384.
        enforcementProblems:
          items:
            type: string
          type: array
          description: The gaps in the enforcement of grants, for `status`. The node keeps 8, with 512 characters each.
        gpuProblems:
          items:
            type: string
          type: array
          description: |-
            Sentences for `status` about GPUs that are missing in the worker's spec, and about processes that keep an ended
            allocation alive. The node keeps 8, with 512 characters each.
        missingGpus:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: The number of GPUs that the spec lacks because they have never worked. A driver that fails as a whole counts as one.
        memory:
          items:
            $ref: '#/components/schemas/MemoryInUse'
          type: array
          description: The last measurements for the allocations that have reserved host memory. They are for display only. At most 1024.
        shown:
          items:
            $ref: '#/components/schemas/ShownGrant'
          type: array
          description: The allocations without a handle whose variables a live process has, each with its current token. At most 1024.
        lost:
          items:
            $ref: '#/components/schemas/ShownGrant'
          type: array
          description: |-
            The grants from before a restore that live processes show, with the ports and GPUs that their allocations lack. At
            most 1024.
        mayMissLost:
          type: boolean
          description: '`lost` may be incomplete, because a process could not be read.'
    ReportResponse:
      type: object
      required:
      - ignored
      - revision
      - lostAfterMs
      - inquiries
      properties:
        ignored:
          type: string
          description: 'Why the sample was ignored, for example because it is older than the last one. Empty: it was used.'
        revision:
          format: uint64
          pattern: ^[0-9]+$
          type: string
        lostAfterMs:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: Without a report for this time, the worker becomes LOST.
        inquiries:
          items:
            $ref: '#/components/schemas/Inquiry'
          type: array
          description: The agent answers these in its next report, which it sends early.
    RevokeCertificatesRequest:
      type: object
      additionalProperties: false
      properties:
        name:
          type: string
          description: The name in the certificates.
    RevokeCertificatesResponse:
      type: object
      required:
      - revoked
      properties:
        revoked:
          type: boolean
          description: False if the cluster already refused this name.
    RevokeRequest:
      type: object
      additionalProperties: false
      properties:
        id:
          format: uint64
          pattern: ^[0-9]+$
          type: string
    RevokeResponse:
      type: object
      required:
      - revoked
      - revision
      properties:
        revoked:
          type: boolean
          description: 'False: there was no such lease.'
        revision:
          format: uint64
          pattern: ^[0-9]+$
          type: string
    RevokeTokenRequest:
      type: object
      additionalProperties: false
      properties:
        name:
          type: string
    RevokeTokenResponse:
      type: object
      required:
      - revoked
      - revision
      properties:
        revoked:
          type: boolean
        revision:
          format: uint64
          pattern: ^[0-9]+$
          type: string
    Runner:
      type: object
      description: A process of portwarden that supervises a program, or waits to do so.
      properties:
        process:
          $ref: '#/components/schemas/Process'
        bootId:
          type: string
          description: The boot and the PID namespace in which `process` is valid. The namespace is given by its inode number.
        pidNamespace:
          format: uint64
          pattern: ^[0-9]+$
          type: string
        hasContainer:
          type: boolean
          description: The program starts a container, whose processes do not descend from the runner.
    Selection:
      type: object
      description: Chooses a READY worker by its labels.
      additionalProperties: false
      properties:
        selector:
          type: string
          description: |-
            Conditions on the labels of the worker, joined by commas. All must hold. Empty: any worker. The syntax is that of
            Kubernetes label selectors: k=v, k!=v, k in (a,b), k notin (a,b), k (exists), !k (does not exist).
            `@worker!=a` and `@worker notin (a,b)` exclude workers by name; these terms match no allocation.
        policy:
          $ref: '#/components/schemas/Policy'
    Service:
      type: object
      description: The servers of a service as they are now, compared with its last call of Reconcile.
      required:
      - name
      - owner
      - caller
      - serverPrefix
      - state
      - ready
      - version
      - workers
      - lastCallMs
      - callRevision
      - obstacles
      - summary
      - servers
      - id
      - claimHash
      - stuck
      - restarts
      - activeRanks
      properties:
        name:
          type: string
        owner:
          type: string
          description: The caller, or its team.
        caller:
          type: string
          description: 'The identity that calls Reconcile. Empty: the nodes do not identify their callers.'
        serverPrefix:
          type: string
          description: The beginning of the names of its servers.
        state:
          $ref: '#/components/schemas/Service.State'
        count:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: As in Progress. `count` and `up_to_date` are absent, and `version` is empty, until this leader has answered a call.
        ready:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
        upToDate:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
        version:
          type: string
        workers:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: The number of workers with a server that was not asked to stop.
        lastCallMs:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: The age of the last call. Without `count`, the call may be older.
        callRevision:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: The revision for which the last call has planned, or 0. `obstacles` do not reflect later changes.
        obstacles:
          items:
            $ref: '#/components/schemas/Obstacle'
          type: array
          description: The obstacles of the last call, after SLOW_CALLER if that call is over 45 s old. An abandoned service has none.
        summary:
          type: string
          description: The cause of the state as a sentence for people. It can be empty.
        servers:
          items:
            $ref: '#/components/schemas/Allocation'
          type: array
          description: Only if the request has a name. As in ReconcileResponse.
        id:
          type: string
          description: The name with which Stop deletes the service after it has lost all servers. That request needs `for_good`, and no token.
        proven:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: As in Progress, at the last call, but at most `up_to_date`. Absent with `count`.
        claimHash:
          type: string
          description: Identifies the claim of the last call. The label `portwarden/claim` of its servers has this value. Empty with `version`.
        stuck:
          type: boolean
          description: |-
            The service is not complete, and does not get closer. One of these holds:

            - A start has failed, and so has a later attempt, without a newly proven or replaced server in between.
            - No server has started, stopped or been on trial for 90 s. Outside a rollout, a wait in the queue counts as a start.
            - No server was proven or replaced for 30 minutes plus `min_ready_ms`.
        restarts:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: |-
            The number of servers that have run and failed since the service was created: they have ended without a request, or
            while they failed their checks. It survives elections and restarts, and is 0 below feature level 13.
        lastFailure:
          allOf:
          - $ref: '#/components/schemas/FailedServer'
          description: 'The last of these servers. Absent: there is none.'
        nodes:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: The number of ranks of each wanted server, at the last call. Absent with `count`. All other counts are those of servers.
        activeRanks:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: The number of ACTIVE allocations that have a `rank`.
    Service.State:
      enum:
      - STATE_UNSPECIFIED
      - COMPLETE
      - PROGRESSING
      - DEGRADED
      - STUCK
      - ABANDONED
      - UNKNOWN
      type: string
      description: |-
        A *rollout* replaces working servers, because of a new version or a drain. It *advances* unless the service is
        `stuck`, or a start has failed since the last server was proven or replaced.

        Clients must accept states of later versions.

        - `COMPLETE`: The service has exactly the wanted servers, all are proven, and all replicas agree on them.
        - `PROGRESSING`: The service changes as planned. It has its count, or lacks at most `max_unavailable` servers in a rollout that advances.
        - `DEGRADED`: The service has fewer ready servers than that. If its count is unknown, no server is ready, starts or stops.
        - `STUCK`: The service has its count, but is `stuck`.
        - `ABANDONED`: The service was not deleted, and has had no call for 5 minutes. That time begins at the earliest with the election.
        - `UNKNOWN`: The leader has answered no call yet, for example after an election.
    SetFeatureLevelRequest:
      type: object
      additionalProperties: false
      properties:
        level:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: 1 or more
    SetFeatureLevelResponse:
      type: object
      required:
      - featureLevel
      properties:
        featureLevel:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
    SetHealthRequest:
      type: object
      additionalProperties: false
      properties:
        name:
          type: string
        token:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: The token of the allocation.
        unhealthy:
          type: boolean
          description: True sets the mark, and false removes it.
        reason:
          type: string
          description: 'With `unhealthy`: how the checks fail, for people. At most 256 bytes.'
    SetHealthResponse:
      type: object
      required:
      - revision
      properties:
        allocation:
          $ref: '#/components/schemas/Allocation'
        revision:
          format: uint64
          pattern: ^[0-9]+$
          type: string
    SetLoopbackPortsRequest:
      type: object
      additionalProperties: false
      properties:
        name:
          type: string
        token:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: The token of the allocation.
        ports:
          items:
            format: int64
            maximum: 4294967295
            minimum: 0
            type: integer
          type: array
          description: At most 1024. Ports that the allocation does not hold are ignored.
    SetLoopbackPortsResponse:
      type: object
      required:
      - revision
      properties:
        revision:
          format: uint64
          pattern: ^[0-9]+$
          type: string
    SetPhaseRequest:
      type: object
      additionalProperties: false
      properties:
        name:
          type: string
        phase:
          allOf:
          - $ref: '#/components/schemas/WorkerPhase'
          description: READY, CORDONED or DRAINING.
    SetQuotaRequest:
      type: object
      additionalProperties: false
      properties:
        owner:
          type: string
          description: |-
            A team (`@ml`), a Unix user (`unix:alice`), or a token or certificate (`token:ci`). A name without a prefix is a
            token or certificate if the cluster has one with this name, and else a Unix user. Empty: the default quota.
        quota:
          allOf:
          - $ref: '#/components/schemas/Quota'
          description: 'Absent or without limits: remove the quota.'
    SetQuotaResponse:
      type: object
      required:
      - revision
      properties:
        revision:
          format: uint64
          pattern: ^[0-9]+$
          type: string
    SetSizingRequest:
      type: object
      additionalProperties: false
      properties:
        voters:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: 1, 3, 5 or 7. Required if the cluster does not keep its size yet.
        replaceAfterMs:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: 0, or 1 s to 24 h. 10 minutes if it was never set.
    SetTeamRequest:
      type: object
      additionalProperties: false
      properties:
        team:
          type: string
          description: It begins with `@`.
        members:
          items:
            type: string
          type: array
          description: 'Users, tokens and certificates, as in SetQuotaRequest.owner. Empty: remove the team.'
    ShownGrant:
      type: object
      description: A grant that the environment of a process names in PORTWARDEN_NAME and PORTWARDEN_TOKEN.
      additionalProperties: false
      properties:
        name:
          type: string
        token:
          format: uint64
          pattern: ^[0-9]+$
          type: string
        pid:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: '0: a process that could not be read may show the grant.'
        ports:
          items:
            format: int64
            maximum: 4294967295
            minimum: 0
            type: integer
          type: array
        gpus:
          items:
            format: int64
            maximum: 4294967295
            minimum: 0
            type: integer
          type: array
          description: The indexes of the GPUs.
    Sizing:
      type: object
      description: 'The number of voters that the cluster maintains automatically. Further members are spares: learners that can become voters.'
      required:
      - voters
      - replaceAfterMs
      properties:
        voters:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: 1, 3, 5 or 7
        replaceAfterMs:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: 'How long a voter or its disk can be down before a spare replaces it. 0: the cluster never replaces a voter.'
    StatusRequest:
      type: object
      additionalProperties: false
      properties: {}
    StatusResponse:
      type: object
      required:
      - clusterId
      - leader
      - revision
      - members
      - problems
      - node
      - term
      - workers
      - allocations
      - featureLevel
      - version
      - tableProblems
      - notes
      - caller
      - callerRole
      - problemDetails
      - backups
      properties:
        clusterId:
          type: string
        leader:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: 'The id of the leader. 0: none is known.'
        revision:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: The revision of this node's copy of the data.
        members:
          items:
            $ref: '#/components/schemas/Member'
          type: array
        problems:
          items:
            type: string
          type: array
          description: 'Problems that need attention, each with its advice, as text for people. Empty: the cluster is healthy.'
        node:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: The id of the node that responds.
        term:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: The highest Raft term of the members.
        workers:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: The numbers of workers and allocations.
        allocations:
          format: uint64
          pattern: ^[0-9]+$
          type: string
        featureLevel:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
        version:
          type: string
          description: The version of portwarden on the node that responds.
        tableProblems:
          items:
            type: string
          type: array
          description: The part of `problems` that concerns workers, ports, allocations and backups, and not the members.
        notes:
          items:
            type: string
          type: array
          description: |-
            Facts that an operator should know although nothing is wrong yet, as text for people: the nodes do not use TLS, or
            a certificate expires soon.
        sizing:
          allOf:
          - $ref: '#/components/schemas/Sizing'
          description: 'Missing: only operators change the voters.'
        caller:
          type: string
          description: |-
            The name of the caller, as in Allocation.granted_by, and its role, as in AccessToken. Both are empty if the cluster
            does not identify its callers.
        callerRole:
          type: string
        load:
          allOf:
          - $ref: '#/components/schemas/Load'
          description: A summary of the GPUs and of the queue.
        problemDetails:
          items:
            $ref: '#/components/schemas/Problem'
          type: array
          description: The same problems in the same order, for programs.
        backups:
          items:
            $ref: '#/components/schemas/BackupPlace'
          type: array
          description: |-
            Where the members write their scheduled backups. A member is missing if it writes none, cannot use its directory,
            or has not responded.
    Stop:
      type: object
      description: The mark of an allocation whose instance was asked to end. It is never removed.
      required:
      - cause
      - reason
      - by
      - atMs
      - graceMs
      properties:
        cause:
          $ref: '#/components/schemas/Stop.Cause'
        reason:
          type: string
          description: The reason that the caller gave. It can be empty.
        by:
          type: string
          description: The caller. Empty if the cluster does not use TLS.
        atMs:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: Unix time in milliseconds, by the clock of the leader.
        graceMs:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: |-
            The holder must have ended the instance this long after it first sees the value, by force if necessary. It is set once
            the cluster itself has asked for the end, whatever `cause` is. Each request to end sets it if the allocation is preemptible, or has
            GPUs under a quota with `max_idle_ms`. 0: there is no deadline.
    Stop.Cause:
      enum:
      - CAUSE_UNSPECIFIED
      - REQUESTED
      - RELEASED
      - FORCED
      - PREEMPTED
      - UNLISTED
      - IDLE
      - EXPIRED
      - EVICTED
      type: string
      description: |-
        Clients must treat unknown causes like REQUESTED.

        - `REQUESTED`: Allocator.Stop. The holder keeps the allocation until it releases it.
        - `RELEASED`: Allocator.Release with the token, while the instance may still run. The allocation is LINGERING.
        - `FORCED`: Allocator.Release with `force`. The allocation is LINGERING.
        - `PREEMPTED`: A waiting request needs the ports or GPUs of this preemptible allocation. The holder keeps it until it releases it.
        - `UNLISTED`: Allocator.Unlist. Nobody has asked the instance to end, and a mark with any other cause replaces this one.
        - `IDLE`: A waiting request needs the GPUs, which were idle for longer than `max_idle_ms` of the owner's quota.
        - `EXPIRED`: The time limit is over.
        - `EVICTED`: Allocator.Stop with EVICT: the worker is needed for maintenance. The instance can start again in a new allocation.
    StopRequest:
      type: object
      additionalProperties: false
      properties:
        name:
          type: string
        token:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: The token of the allocation, from AllocateResponse, Get or List.
        reason:
          type: string
          description: Shown to the holder. At most 256 bytes.
        kind:
          allOf:
          - $ref: '#/components/schemas/StopRequest.Kind'
          description: Unlist ignores it.
        forGood:
          type: boolean
          description: As in ReleaseRequest, whoever releases the allocation later. It also works for a waiting request. Unlist ignores it.
    StopRequest.Kind:
      enum:
      - INSTANCE
      - ARRAY
      - EVICT
      type: string
      description: |-
        - `INSTANCE`: Stops this instance.
        - `ARRAY`: For a job of an array, also refuses all further claims of that array. Its other requests and allocations need calls of their own.
        - `EVICT`: Sets a mark with the cause EVICTED and a grace. A waiting request stays in the queue.
    StopResponse:
      type: object
      required:
      - revision
      - placeEnded
      - serviceDeleted
      properties:
        allocation:
          allOf:
          - $ref: '#/components/schemas/Allocation'
          description: The allocation with its mark. Absent if it does not exist.
        revision:
          format: uint64
          pattern: ^[0-9]+$
          type: string
        placeEnded:
          type: boolean
          description: As in ReleaseResponse.
        serviceDeleted:
          type: boolean
          description: The request had `for_good` and the Service.id of a service without servers, and has deleted that service.
    SubmittedJob:
      type: object
      description: A job of `portwarden submit`.
      properties:
        submission:
          type: string
          description: Identifies the submission among those of its user. It has the form of a uid.
        array:
          type: string
          description: The name of the job's array. Empty for a single job.
        generation:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: Changes when the user submits the job again. A stop applies to one generation.
    SumHistoryRequest:
      type: object
      additionalProperties: false
      properties:
        filter:
          $ref: '#/components/schemas/HistoryFilter'
        read:
          $ref: '#/components/schemas/ReadOptions'
        by:
          $ref: '#/components/schemas/SumHistoryRequest.Group'
        pageToken:
          type: string
          description: As in ListHistoryRequest. A page covers at most 100 000 records.
    SumHistoryRequest.Group:
      enum:
      - OWNER
      - WORKER
      - PROGRAM
      type: string
    SumHistoryResponse:
      type: object
      required:
      - sums
      - gaps
      - nextPageToken
      - revision
      properties:
        sums:
          items:
            $ref: '#/components/schemas/HistorySum'
          type: array
          description: In order of `group`.
        gaps:
          items:
            $ref: '#/components/schemas/HistoryGap'
          type: array
          description: As in ListHistoryResponse.
        nextPageToken:
          type: string
        revision:
          format: uint64
          pattern: ^[0-9]+$
          type: string
    TakeOverRequest:
      type: object
      additionalProperties: false
      properties:
        name:
          type: string
        token:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: The current token of the allocation, from Get, List or Watch.
        lease:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: The lease of the new holder. It must not be 0.
        force:
          type: boolean
          description: |-
            Take the allocation even from a lease that has not ended. Equal replicas must not set this, or they would take the
            same allocations from each other for ever.
    TakeOverResponse:
      type: object
      required:
      - revision
      properties:
        allocation:
          allOf:
          - $ref: '#/components/schemas/Allocation'
          description: The allocation with its new token.
        revision:
          format: uint64
          pattern: ^[0-9]+$
          type: string
    Unhealthy:
      type: object
      description: |-
        The mark of an instance that runs, but fails its health checks. Service discovery leaves it out while the service has
        a healthy instance. It keeps its slot, and is not asked to end. The leader also sets the mark if `portwarden run` was
        killed, and only orphaned processes remain.
      required:
      - reason
      - atMs
      - starting
      properties:
        reason:
          type: string
          description: The reason that the holder gave. It can be empty.
        atMs:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: Unix time of the mark in milliseconds, by the clock of the leader.
        starting:
          type: boolean
          description: |-
            The instance has not been ready yet: the mark comes from `ready` = false, or from before the first Confirm. Service
            discovery leaves it out even if the service has no other instance.
    UpdateAllocationRequest:
      type: object
      additionalProperties: false
      properties:
        name:
          type: string
        token:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: The token of the allocation, or the `ticket` of the waiting request.
        timeMs:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: |-
            The new time limit, as in AllocateRequest. It still counts from the grant, or from this call if the allocation had no
            limit. Absent: keep the limit.
        priority:
          format: int32
          type: integer
          description: 'Absent: keep the priority.'
    UpdateAllocationResponse:
      type: object
      required:
      - revision
      properties:
        allocation:
          allOf:
          - $ref: '#/components/schemas/Allocation'
          description: The allocation after the change. Absent if the request waits.
        waiting:
          allOf:
          - $ref: '#/components/schemas/WaitingRequest'
          description: The request after the change, without `position` and `reason`. Absent if it was granted.
        revision:
          format: uint64
          pattern: ^[0-9]+$
          type: string
    UpdateRequest:
      type: object
      additionalProperties: false
      properties:
        name:
          type: string
        spec:
          allOf:
          - $ref: '#/components/schemas/WorkerSpec'
          description: Has the new values. Fields that `fields` does not name are ignored.
        fields:
          items:
            type: string
          type: array
          description: |-
            The fields of the spec to replace, at least one of: address, labels, ranges, reserved, gpus, identity,
            advertise_address, cpus, memory_bytes, gpu_overcommit_percent, gpu_links.
    VerifyRequest:
      type: object
      additionalProperties: false
      properties:
        name:
          type: string
    WaitingRequest:
      type: object
      description: A request in the queue.
      required:
      - names
      - uid
      - ticket
      - owner
      - priority
      - preemptible
      - lease
      - queuedAtMs
      - position
      - reason
      - gpus
      - ports
      - timeMs
      - mine
      - foreign
      - cpus
      - memoryBytes
      - slot
      - labels
      properties:
        names:
          items:
            type: string
          type: array
          description: The names of its claims.
        uid:
          type: string
          description: The uid of the first claim.
        ticket:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: The revision at which the request joined the queue.
        owner:
          type: string
          description: As in Allocation.
        priority:
          format: int32
          type: integer
        preemptible:
          type: boolean
        lease:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: The `wait_lease` of the request.
        queuedAtMs:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: Unix time of the arrival in milliseconds, by the clock of the leader.
        position:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: 'The place in the whole queue, from 1. It is an estimate: a request can pass those that need other resources.'
        reason:
          type: string
          description: Why the request waits, as a sentence for people. It is empty if the node had no time to compute it.
        gpus:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: The numbers of GPUs and ports that all claims request together.
        ports:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
        timeMs:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: 'The time limit that its allocations will have. 0: as in AllocateRequest.'
        startsInMs:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: |-
            An estimate of the time until the grant, which is computed with `reason`. Absent: the ends of the allocations in its
            way are unknown.
        mine:
          type: boolean
          description: The caller has made the request. Only Queue.List sets this field and the next one.
        foreign:
          type: boolean
          description: The caller cannot change the request, because it belongs to another user or is outside the caller's scope.
        holder:
          allOf:
          - $ref: '#/components/schemas/Holder'
          description: As in the first claim.
        cpus:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: The CPUs and the host memory that all claims request together.
        memoryBytes:
          format: uint64
          pattern: ^[0-9]+$
          type: string
        slot:
          type: string
          description: As in the first claim. With them, each replica of a scheduler can find a request that is surplus or outdated.
        labels:
          additionalProperties:
            type: string
          type: object
    WatchEvent:
      type: object
      description: One change of the cluster's data.
      required:
      - type
      - revision
      - reason
      - by
      - atMs
      - clockMs
      properties:
        type:
          type: string
          description: The name of `kind` in lower case, such as "taken_over".
        revision:
          format: uint64
          pattern: ^[0-9]+$
          type: string
        allocation:
          allOf:
          - $ref: '#/components/schemas/Allocation'
          description: The allocation after the change. For RELEASED and RECLAIMED, it has its last values and the state ENDED.
        reason:
          type: string
          description: 'Why the allocation is stopping, lingers, was released or was reclaimed. For LEASE_ENDED: "expired" or "revoked".'
        worker:
          allOf:
          - $ref: '#/components/schemas/Worker'
          description: The worker after the change. For WORKER_REMOVED, only its name is set.
        lease:
          $ref: '#/components/schemas/Lease'
        by:
          type: string
          description: The caller that made the change. Empty if it was the cluster itself, or if the cluster does not use TLS.
        atMs:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: 'When the change was made: Unix time in milliseconds, by the clock of the leader.'
        waiting:
          allOf:
          - $ref: '#/components/schemas/WaitingRequest'
          description: For QUEUED, QUEUE_CHANGED and DEQUEUED, without `position` and `reason`.
        clockMs:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: |-
            For TICK: the new value of the cluster clock, by which time limits count. It is the time that leaders have measured,
            and is unrelated to the Unix time.
        kind:
          allOf:
          - $ref: '#/components/schemas/WatchEvent.Kind'
          description: The kind of the change.
    WatchEvent.Kind:
      enum:
      - KIND_UNSPECIFIED
      - ALLOCATED
      - CONFIRMED
      - SWAPPED
      - ATTACHED
      - TAKEN_OVER
      - SEEN_OPEN
      - LOOPBACK
      - UPDATED
      - STOPPING
      - OVERDUE
      - LINGERING
      - RELEASED
      - RECLAIMED
      - QUEUED
      - QUEUE_CHANGED
      - DEQUEUED
      - CANCELLED
      - QUOTA
      - WORKER
      - WORKER_REMOVED
      - LEASE_GRANTED
      - LEASE_ENDED
      - FEATURE_LEVEL
      - SIZING
      - TOKEN_CREATED
      - TOKEN_REVOKED
      - CERTIFICATES_RECORDED
      - CERTIFICATES_REVOKED
      - TICK
      - PLACE_ENDED
      - CREDENTIALS_CONFIRMED
      - SERVICE_DELETED
      type: string
      description: |-
        Later versions can add kinds. To keep a copy of the allocations, a client needs none of them: it stores the
        `allocation` of each event, or deletes it if its state is ENDED.

        - `ALLOCATED`: The allocation was granted, at once or from the queue.
        - `CONFIRMED`: The allocation was confirmed.
        - `SWAPPED`: A port of the allocation was replaced.
        - `ATTACHED`: The allocation was attached to a lease, or detached from one.
        - `TAKEN_OVER`: The allocation has a new holder and a new token.
        - `SEEN_OPEN`: The agent has seen a port in use, and the allocation has no liveness handle.
        - `LOOPBACK`: The `loopback_ports` of the allocation have changed.
        - `UPDATED`: Another field of the allocation has changed, such as `unhealthy`, `worker_lost`, `address` or its time limit.
        - `STOPPING`: The allocation has a new `stop` mark.
        - `OVERDUE`: The allocation is stopping or lingers, and has not ended in time.
        - `LINGERING`: The allocation has become LINGERING.
        - `RELEASED`: The holder or an operator has ended the allocation.
        - `RECLAIMED`: The cluster has ended the allocation.
        - `QUEUED`: The request in `waiting` has joined the queue.
        - `QUEUE_CHANGED`: The rank, the time limit or the reservation of the request has changed, or whether it exceeds a quota.
        - `DEQUEUED`: The request has left the queue. `reason` is "granted", or the cause of its end.
        - `CANCELLED`: A request was cancelled that was not in the queue, or a job or an array was stopped. `reason` has its name.
        - `QUOTA`: A quota or a team has changed. `reason` has the owner.
        - `WORKER`: The worker was added or changed.
        - `WORKER_REMOVED`: The worker was removed.
        - `LEASE_GRANTED`: The lease was created.
        - `LEASE_ENDED`: The lease has expired or was revoked.
        - `FEATURE_LEVEL`: The cluster has a new feature level, which is in `reason`.
        - `SIZING`: The cluster has a new size, which is in `reason`.
        - `TOKEN_CREATED`: An access token was created. `reason` has its name.
        - `TOKEN_REVOKED`: An access token was revoked. `reason` has its name.
        - `CERTIFICATES_RECORDED`: The certificates of a machine were recorded. `reason` begins with its name.
        - `CERTIFICATES_REVOKED`: The certificates of a machine were revoked. `reason` has its name.
        - `TICK`: The cluster clock has advanced. Only a watch with `ticks` gets this event.
        - `PLACE_ENDED`: A release or a stop has ended the place that a slot had kept. `reason` has the slot. A place that expires has no event.
        - `CREDENTIALS_CONFIRMED`: An operator has confirmed access tokens or certificates after a recovery or a restore.
        - `SERVICE_DELETED`: A service of Reconcile was deleted. `reason` is its Service.id.
    Worker:
      type: object
      description: 'A worker: its configuration, and how much of it is in use.'
      required:
      - name
      - phase
      - ranges
      - gpus
      - allocations
      - created
      - version
      - phaseBefore
      - booted
      - memoryHeldBytes
      - cpusHeld
      properties:
        name:
          type: string
        spec:
          $ref: '#/components/schemas/WorkerSpec'
        phase:
          $ref: '#/components/schemas/WorkerPhase'
        ranges:
          items:
            $ref: '#/components/schemas/RangeUse'
          type: array
          description: In the order of `spec.ranges`.
        gpus:
          items:
            $ref: '#/components/schemas/GpuUse'
          type: array
          description: In the order of `spec.gpus`.
        allocations:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: The number of allocations on the worker.
        created:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: revision of the registration
        version:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: revision of the last change of the spec, phase or quarantines
        phaseBefore:
          allOf:
          - $ref: '#/components/schemas/WorkerPhase'
          description: 'While LOST or UNVERIFIED: the phase to which the worker returns. Unspecified otherwise.'
        booted:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: |-
            Revision at which the agent first reported the current boot. For the first boot that an agent reported, it equals
            `created`. 0: the worker has no agent.
        memoryHeldBytes:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: Host memory that allocations have reserved, of `spec.memory_bytes`. It includes their shares of GPUs with unified memory.
        cpusHeld:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: The CPUs that allocations have reserved. Allocations with GPUs can raise it above `spec.cpus`.
    WorkerPhase:
      enum:
      - WORKER_PHASE_UNSPECIFIED
      - READY
      - CORDONED
      - DRAINING
      - LOST
      - UNVERIFIED
      type: string
      description: |-
        Whether new allocations can be placed on a worker. Existing allocations stay in every phase.

        - `READY`: Accepts new allocations.
        - `CORDONED`: An operator has excluded the worker from new allocations.
        - `DRAINING`: An operator has excluded the worker from new allocations, and waits until the existing ones have ended.
        - `LOST`: The worker's agent has sent no report for `serve --worker-lost-after` (default 30 s). The worker returns to its former phase with the next report.
        - `UNVERIFIED`: The worker was restored from a backup, so instances may run that the backup does not have. It returns to its former phase once its agent finds no such instance, or after Workers.Verify.
    WorkerResponse:
      type: object
      required:
      - revision
      properties:
        worker:
          allOf:
          - $ref: '#/components/schemas/Worker'
          description: The worker after the call.
        revision:
          format: uint64
          pattern: ^[0-9]+$
          type: string
    WorkerSpec:
      type: object
      description: The configuration of a worker, as its operator or agent has registered it.
      properties:
        address:
          type: string
          description: Host name or IP address of the worker, without a port.
        labels:
          additionalProperties:
            type: string
          type: object
        ranges:
          items:
            $ref: '#/components/schemas/PortRange'
          type: array
          description: |-
            The ports that the cluster manages. Port requests without a range use the first one. Ranges must not overlap. At
            most 16.
        reserved:
          items:
            format: int64
            maximum: 4294967295
            minimum: 0
            type: integer
          type: array
          description: Ports inside the ranges that are never granted. At most 1024.
        gpus:
          items:
            $ref: '#/components/schemas/GpuSpec'
          type: array
          description: At most 64.
        identity:
          allOf:
          - $ref: '#/components/schemas/Identity'
          description: 'Set by the worker''s agent. Absent: the worker has no agent.'
        advertiseAddress:
          type: string
          description: |-
            Host name or IP address at which clients reach the instances, if it differs from `address`, for example behind NAT.
            Allocations show it. Several workers can have the same one, if their ranges do not overlap. Empty: `address`.
        memoryBytes:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: 'Host memory that claims can reserve. 0: none.'
        gpuOvercommitPercent:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: |-
            How much memory of each GPU can be granted to instances that share it, in percent of its size, from 100 to 1000. Above
            100, they can run out of memory if all of them use what they requested. 0: 100.
        gpuLinks:
          items:
            $ref: '#/components/schemas/GpuLink'
          type: array
          description: How the GPUs are connected, for at most 2016 pairs. Other pairs have the link SYS.
        cpus:
          format: int64
          maximum: 4294967295
          minimum: 0
          type: integer
          description: 'The number of CPUs that claims can reserve, at most 65 536. 0: none.'
    WorkerUsage:
      type: object
      description: The usage of a worker's GPUs in the last report of its agent.
      required:
      - worker
      - unknown
      - gpus
      - reservedFor
      - memory
      - quarantines
      - orphanPids
      - agentReports
      properties:
        worker:
          type: string
        unknown:
          type: string
          description: 'Why the usage is unknown, for people: "the worker has no agent". Empty: it is known.'
        ageMs:
          format: uint64
          pattern: ^[0-9]+$
          type: string
          description: The time since the leader received the report, at most `serve --worker-lost-after`. Absent with `unknown`.
        gpus:
          items:
            $ref: '#/components/schemas/GpuUsage'
          type: array
          description: In order of index. The usage of a GPU that is not listed is unknown.
        reservedFor:
          additionalProperties:
            type: string
          type: object
          description: |-
            The GPUs that the queue keeps for waiting requests: the name of the first such request, by the index of the GPU.
            A GPU that is kept for a restart has the name of the slot instead. This is known also with `unknown`.
        memory:
          items:
            $ref: '#/components/schemas/MemoryInUse'
          type: array
          description: As in ReportRequest. This can be known also with `unknown`.
        quarantines:
          additionalProperties:
            type: string
          type: object
          description: The reason of each quarantine, by the index of the GPU. This is known also with `unknown`.
        orphanPids:
          additionalProperties:
            format: int64
            maximum: 4294967295
            minimum: 0
            type: integer
          type: object
          description: HandleState.orphan_pid, by the name of the allocation. This can be known also with `unknown`.
        agentReports:
          type: boolean
          description: The leader has received a report within `serve --worker-lost-after`. This is known also with `unknown`.
    WorkerVerdict:
      type: object
      description: Whether one claim fits on one worker.
      required:
      - worker
      - fits
      - lack
      properties:
        worker:
          type: string
        fits:
          type: boolean
        lack:
          type: string
          description: Names the missing resource and the amounts. Empty if the claim fits.
