# Generates the types of the API's JSON for tsc. The paths are relative to the root of the repository.
version: v2
clean: true
plugins:
  - local: protoc-gen-es
    out: .ci/javascript/generated
    opt: [target=dts, json_types=true]
