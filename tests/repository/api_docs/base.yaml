# The parts of docs/reference/openapi.yaml that proto/ does not define. openapi.rs adds the others.
openapi: 3.0.3
info:
  title: portwarden
  version: v1
  license: {name: Apache-2.0}
  description: |-
    The API of portwarden as JSON over HTTP. Any voter accepts every request. `docs/guides/http.md` has examples.

    - 64-bit numbers are strings. Requests can use numbers instead.
    - Descriptions have the names of the proto files: `confirm_within_ms` is the property `confirmWithinMs`.
    - A response has every property, except for objects, optional values and alternatives that are not set.
    - `Cluster.Snapshot` is only available with gRPC.
servers:
  - {url: "http://127.0.0.1:7601", description: The first node of `portwarden dev`}
security:
  - accessToken: []
  - {}
tags: []
paths:
  /portwarden.v1.Allocator/Watch:
    get:
      operationId: Allocator_Watch
      tags: [Allocator]
      parameters:
        - name: Last-Event-ID
          in: header
          description: The `id` of the last received event. The watch resumes after it, and ignores `fromRevision`.
          schema: {type: string}
      responses:
        "200":
          description: |-
            An endless stream of server-sent events, which needs a client for that format. The `data` is JSON:

            - The event `progress` has only a `revision`, up to which the client has received all changes.
            - The event `end` has an `ErrorResponse`, and is the last one.
            - Every other event has a `WatchEvent`, and is named by its `type`.
          content:
            text/event-stream:
              schema: {type: string}
        default: {$ref: "#/components/responses/Failure"}
  /prometheus/targets:
    get:
      operationId: Prometheus_Targets
      tags: [Allocator]
      description: |-
        Lists instances for the HTTP service discovery of Prometheus (`docs/guides/discovery.md`).

        Role: `reader`.
      parameters:
        - {name: selector, in: query, description: A selector on the labels of the allocation., schema: {type: string}}
        - name: owner
          in: query
          description: >-
            A caller, a team, or `*` for all owners. By default, a Unix user or a scheduler gets the instances of itself and
            its team, and other roles get all.
          schema: {type: string}
        - {name: port, in: query, description: The name of the port., schema: {type: string}}
      responses:
        "200":
          description: One group for each instance.
          content:
            application/json:
              schema: {type: array, items: {$ref: "#/components/schemas/TargetGroup"}}
        default: {$ref: "#/components/responses/Failure"}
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
      schema: {type: integer, minimum: 0}
    RequestId:
      name: X-Request-Id
      in: header
      description: An id for the logs of the nodes.
      schema: {type: string}
  responses:
    Failure:
      description: The call has failed, or its outcome is unknown. The HTTP status is 400 or more.
      content:
        application/json:
          schema: {$ref: "#/components/schemas/ErrorResponse"}
  schemas:
    ErrorResponse:
      type: object
      description: The section "Errors" of `docs/reference/api.md` lists the errors, and what a client should do about each.
      required: [code, message, details]
      properties:
        code: {type: string, description: "The gRPC code in lower case, such as `not_found`."}
        message: {type: string, description: A text for people. It can change.}
        details: {type: array, items: {$ref: "#/components/schemas/ErrorDetail"}}
    ErrorDetail:
      type: object
      required: [type, value, debug]
      properties:
        type: {type: string, description: "The name of a message, such as `google.rpc.ErrorInfo`."}
        value: {type: string, description: "The message as protobuf, in base64 without padding."}
        debug: {$ref: "#/components/schemas/ErrorDetailFields"}
    ErrorDetailFields:
      type: object
      description: The message of a detail as JSON. The description of each property begins with the `type` that has it.
      properties:
        reason: {type: string, description: "ErrorInfo: the name of an Error.Reason, such as `NAME_TAKEN`."}
        domain: {type: string, description: "ErrorInfo: `portwarden`."}
        metadata:
          type: object
          description: "ErrorInfo: the facts that belong to the reason."
          additionalProperties: {type: string}
        retryDelay:
          type: string
          description: "RetryInfo: the time after which a retry can succeed, such as `0.070s`."
        fieldViolations:
          type: array
          description: "BadRequest: the invalid fields."
          items:
            type: object
            properties:
              field: {type: string}
              description: {type: string}
        violations:
          type: array
          description: "PreconditionFailure: the preconditions that do not hold."
          items:
            type: object
            properties:
              type: {type: string, description: "The name of an Error.Precondition, such as `TOKEN`."}
              subject: {type: string}
              description: {type: string}
        resourceType: {type: string, description: "ResourceInfo: the type of the object, such as `allocation`."}
        resourceName: {type: string, description: "ResourceInfo: its name."}
        owner: {type: string, description: "ResourceInfo: its holder."}
        description: {type: string, description: "ResourceInfo: a text for people."}
    TargetGroup:
      type: object
      required: [targets, labels]
      properties:
        targets: {type: array, items: {type: string, description: "HOST:PORT"}}
        labels: {type: object, additionalProperties: {type: string}}
