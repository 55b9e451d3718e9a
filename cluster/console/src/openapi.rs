//! Generates the OpenAPI description from the declarations of the routes.

use crate::api::ErrorResponse;
use crate::users::Role;
use axum::http::Method;
use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, SchemaGenerator};
use serde_json::{Map, Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// The OpenAPI description of the routes that have been added so far.
pub struct OpenApi {
    paths: BTreeMap<&'static str, Map<String, Value>>,
    /// The schema generators for request and response types.
    input_schemas: SchemaGenerator,
    output_schemas: SchemaGenerator,
}

impl Default for OpenApi {
    fn default() -> OpenApi {
        let settings = || {
            SchemaSettings::draft2020_12()
                .with(|settings| settings.definitions_path = "/components/schemas".into())
        };
        OpenApi {
            paths: BTreeMap::new(),
            input_schemas: settings().for_deserialize().into_generator(),
            output_schemas: settings().for_serialize().into_generator(),
        }
    }
}

impl OpenApi {
    /// Adds a route to the OpenAPI description and returns the names of its input fields.
    pub fn add_operation<P, T, A>(
        &mut self,
        method: &Method,
        path: &'static str,
        role: Option<Role>,
        summary: &str,
    ) -> BTreeSet<String>
    where
        P: JsonSchema,
        T: JsonSchema,
        A: JsonSchema,
    {
        let mut parameters =
            to_openapi_parameters(&P::json_schema(&mut self.input_schemas), "path");
        let mut input = T::json_schema(&mut self.input_schemas);
        let known_fields = schema_fields(&input)
            .map(|(name, _)| name.clone())
            .collect();
        let (verb, name) = (
            method.as_str().to_lowercase(),
            path.trim_start_matches("/api/v1/")
                .replace(['{', '}'], "")
                .replace('/', "-"),
        );
        let mut operation = json!({
            "summary": summary,
            "operationId": format!("{verb}-{name}"),
            "responses": {
                "200": {
                    "description": "Success.",
                    "content": {
                        "application/json": { "schema": self.output_schemas.subschema_for::<A>() },
                    },
                },
                "default": { "$ref": "#/components/responses/Refused" },
            },
        });
        if *method == Method::POST {
            input.insert("additionalProperties".into(), false.into());
            operation["requestBody"] =
                json!({ "content": { "application/json": { "schema": input } } });
        } else {
            parameters.extend(to_openapi_parameters(&input, "query"));
        }
        operation["parameters"] = parameters.into();
        if let Some(role) = role {
            operation["description"] = format!(
                "Requires the role {}.",
                json!(role).as_str().unwrap_or_default()
            )
            .into();
            operation["security"] = json!([{ "login": [] }]);
        }
        self.paths.entry(path).or_default().insert(verb, operation);
        known_fields
    }

    /// Returns the OpenAPI 3.1 description of all routes.
    pub fn into_document(mut self) -> Value {
        let refused = self.output_schemas.subschema_for::<ErrorResponse>();
        let mut schemas = self.input_schemas.take_definitions(true);
        schemas.extend(self.output_schemas.take_definitions(true));
        let summary = "Every node serves the API for the whole cluster. Later versions only add \
             fields, so ignore those that you do not know.";
        let description = json!({
            "openapi": "3.1.0",
            "info": { "title": "understudy", "version": "1", "description": summary },
            "servers": [
                {
                    "url": "https://{node}:7482",
                    "variables": { "node": { "default": "localhost" } },
                },
            ],
            "paths": self.paths,
            "components": {
                "schemas": schemas,
                "responses": {
                    "Refused": {
                        "description": "400: invalid request or unknown object. 401: not logged \
                                        in. 403: insufficient role. 404: unknown resource. 405: \
                                        method not allowed. 409: refused in the current state. \
                                        413: request too large. 429: too many failed logins. 500: \
                                        failed. 502: a node is unreachable. 503: busy. \
                                        504: timed out.",
                        "content": { "application/json": { "schema": refused } },
                    },
                },
                "securitySchemes": {
                    "login": {
                        "type": "http",
                        "scheme": "bearer",
                        "description": "The `token` returned by a login.",
                    },
                },
            },
        });
        // Remove rustdoc links, which do not work in this document.
        let text = description
            .to_string()
            .replace("[`", "`")
            .replace("`]", "`");
        serde_json::from_str(&text).expect("removing rustdoc links should leave the JSON valid")
    }
}

fn schema_fields(schema: &schemars::Schema) -> impl Iterator<Item = (&String, &Value)> {
    schema
        .get("properties")
        .and_then(Value::as_object)
        .into_iter()
        .flatten()
}

/// Converts the fields of a schema to OpenAPI parameters.
fn to_openapi_parameters(schema: &schemars::Schema, location: &str) -> Vec<Value> {
    let one = |(name, schema): (&String, &Value)| {
        json!({
            "name": name,
            "in": location,
            "required": location == "path",
            "schema": schema,
        })
    };
    schema_fields(schema).map(one).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn openapi_document_is_current() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/openapi.json");
        let current = crate::build_openapi_description();
        if std::env::var_os("UNDERSTUDY_BLESS").is_some() {
            std::fs::write(path, serde_json::to_string_pretty(&current).unwrap() + "\n").unwrap();
        }
        let written = std::fs::read_to_string(path).unwrap_or_default();
        let written = serde_json::from_str(&written).unwrap_or(serde_json::Value::Null);
        assert!(
            written == current,
            "docs/openapi.json is out of date: regenerate it with UNDERSTUDY_BLESS=1"
        );
    }
}
