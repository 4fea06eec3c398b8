generatorName: java
library: native
inputSpec: docs/openapi.json
outputDir: target/sdk/java
templateDir: tests/sdk/java
additionalProperties:
  groupId: helixflow
  artifactId: helixflow-client
  invokerPackage: helixflow.client
  apiPackage: helixflow.client.api
  modelPackage: helixflow.client.model
  openApiNullable: false
# The generator writes code that does not compile for unions with a list or a map.
schemaMappings:
  Blocks: Object
  Content: Object
  EncodedEmbedding: Object
  Prompts: Object
  RerankDocument: Object
  ResponseInput: Object
  ResultContent: Object
  Stop: Object
