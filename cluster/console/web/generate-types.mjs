// Prints the TypeScript declarations for an OpenAPI description: node generate-types.mjs FILE
// `tests/lint web` checks the console against them. It supports the schemas that schemars emits.
import { readFileSync } from "node:fs";

const { paths, components } = JSON.parse(readFileSync(process.argv[2], "utf8"));
const SCALARS = { string: "string", integer: "number", number: "number", boolean: "boolean", null: "null" };

function convertObject({ properties = {}, required = [], additionalProperties }) {
  const fields = Object.entries(properties).map(
    ([name, schema]) => `${JSON.stringify(name)}${required.includes(name) ? "" : "?"}: ${convert(schema)}`,
  );
  if (additionalProperties) fields.push(`[key: string]: ${convert(additionalProperties)}`);
  return `{ ${fields.join("; ")} }`;
}

function convert(schema) {
  if (schema.$ref) return schema.$ref.split("/").pop();
  if (schema.const !== undefined) return JSON.stringify(schema.const);
  if (schema.enum) return schema.enum.map((value) => JSON.stringify(value)).join(" | ");
  const alternatives = schema.anyOf ?? schema.oneOf;
  if (alternatives) return alternatives.map(convert).join(" | ");
  const convertType = (type) => {
    if (type === "array") return `(${convert(schema.items ?? {})})[]`;
    return type === "object" ? convertObject(schema) : SCALARS[type];
  };
  return schema.type ? [schema.type].flat().map(convertType).join(" | ") : "unknown";
}

function convertOperation({ parameters, requestBody, responses }) {
  const collect = (location) => {
    const selected = parameters.filter((parameter) => parameter.in === location);
    return {
      properties: Object.fromEntries(selected.map(({ name, schema }) => [name, schema])),
      required: selected.filter(({ required }) => required).map(({ name }) => name),
    };
  };
  const extractSchema = (body) => body?.content["application/json"].schema;
  const input = extractSchema(requestBody) ?? collect("query");
  return `{ path: ${convertObject(collect("path"))}; input: ${convertObject(input)}; ` +
    `output: ${convert(extractSchema(responses[200]))} }`;
}

console.log("declare namespace Api {");
for (const [name, schema] of Object.entries(components.schemas)) {
  console.log(`type ${name} = ${convert(schema)};`);
}
console.log("interface Operations {");
for (const [path, methods] of Object.entries(paths)) {
  for (const [method, operation] of Object.entries(methods)) {
    console.log(`"${method.toUpperCase()} ${path.replace("/api/v1", "")}": ${convertOperation(operation)};`);
  }
}
console.log("}\n}");
