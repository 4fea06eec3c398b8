generatorName: go
inputSpec: docs/openapi.json
outputDir: target/sdk/go
gitHost: example.com
gitUserId: helixflow
gitRepoId: client
additionalProperties:
  packageName: helixflow
  # Without it, the client needs a package that validates unions.
  useOneOfDiscriminatorLookup: true
# The constants of all enums share one package, and the value `none` of ToolMode has this name.
enumNameMappings:
  NONE: TRUNCATE_NONE
