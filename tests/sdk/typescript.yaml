generatorName: typescript-fetch
inputSpec: docs/openapi.json
outputDir: target/sdk/typescript
additionalProperties:
  npmName: helixflow-client
  # The code that translates names at run time does not compile for unions, so names stay as they are on the wire.
  withoutRuntimeChecks: true
  modelPropertyNaming: original
nameMappings:
  function: function
# The client's own class for a failed request has this name.
modelNameMappings:
  ResponseError: ResponseFailure
