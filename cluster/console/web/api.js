// The client of the REST API. The `Api` types are generated from the OpenAPI description.

const READ_TIMEOUT_MS = 9000;
const COMMAND_TIMEOUT_MS = 45000;

/** A failure that the node has reported. */
export class ApiError extends Error {
  /** @param {Api.ErrorResponse} response */
  constructor(response) {
    super(response.reason);
    this.response = response;
  }
}

/**
 * Sends a request to the node that served the page.
 *
 * @template {keyof Api.Operations} Operation
 * @param {Operation} operation The method and the path, as in the OpenAPI description.
 * @param {Api.Operations[Operation]["path"]} [path] The parameters in the path.
 * @param {Api.Operations[Operation]["input"]} [input] The body of a POST, otherwise the query.
 * @returns {Promise<Api.Operations[Operation]["output"]>}
 */
export async function request(operation, path = {}, input = {}) {
  const [method, template] = operation.split(" ");
  const parameters = new Map(Object.entries(path));
  const url = new URL("/api/v1", location.origin);
  url.pathname += template.replace(/\{(\w+)\}/g, (_, name) => encodeURIComponent(`${parameters.get(name)}`));
  for (const [name, value] of method === "POST" ? [] : Object.entries(input)) {
    if (value != null) url.searchParams.set(name, `${value}`);
  }
  // The token is not a cookie, because cookies are sent to every port of the host, including the
  // application's.
  const token = sessionStorage.getItem("token");
  const response = await fetch(url, {
    method,
    headers: token ? { authorization: `Bearer ${token}` } : {},
    // TypeScript 4.8 does not know this method.
    signal: /** @type {any} */ (AbortSignal).timeout(method === "GET" ? READ_TIMEOUT_MS : COMMAND_TIMEOUT_MS),
    body: method === "POST" ? JSON.stringify(input) : null,
  });
  const body = JSON.parse(await response.text());
  if (response.ok) return body;
  // A late response to a revoked session must not end the next one.
  if (response.status === 401 && operation !== "POST /login" && token === sessionStorage.getItem("token")) {
    dispatchEvent(new Event("sessionend"));
  }
  if (response.status === 403 && operation !== "GET /me") dispatchEvent(new Event("rolechange"));
  throw new ApiError(body);
}
