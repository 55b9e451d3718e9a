// The configuration keys that the console can change. Their labels are the texts `key.TABLE.KEY`,
// and the daemon validates their values.

/**
 * @typedef {object} Field
 * @property {string} key
 * @property {"integer" | "boolean" | "list"} [type] The default is text.
 * @property {string[]} [options]
 * @property {string} [fallback] The value that applies if the key is absent.
 * @property {string} [example]
 * @property {string[]} [kinds] The values of the table's `kind` to which the key applies.
 */

/**
 * @typedef {object} Section
 * @property {string} [table] If absent, the top level.
 * @property {boolean} [isArray]
 * @property {boolean} [isOptional] True if the console can add and remove such a table.
 * @property {string[]} [kinds] The module kinds to which the section applies.
 * @property {boolean} [hasFreeKeys] True if the fields are the keys that the file has. Their values
 *   may be empty.
 * @property {Field[]} fields
 */

export const CHECK_KINDS = ["tcp", "http", "script", "process", "unit", "ping", "interface", "module"];

/** @type {Section[]} */
export const MODULE_SECTIONS = [
  {
    table: "check",
    isArray: true,
    isOptional: true,
    fields: [
      { key: "name" },
      { key: "address", kinds: ["tcp"], example: "10.0.0.100:5432" },
      { key: "address", kinds: ["ping"], example: "10.0.0.254" },
      { key: "port", kinds: ["tcp"], type: "integer", example: "5432" },
      { key: "url", kinds: ["http"], example: "http://127.0.0.1/health" },
      { key: "contains", kinds: ["http"] },
      { key: "script", kinds: ["script"] },
      { key: "process", kinds: ["process"] },
      { key: "count", kinds: ["process"], type: "integer", fallback: "1" },
      { key: "unit", kinds: ["unit"], example: "nginx.service" },
      { key: "interface", kinds: ["interface"], example: "eth0" },
      { key: "module", kinds: ["module"] },
      { key: "interval", fallback: "5s" },
      { key: "timeout", fallback: "3s" },
      { key: "fall", type: "integer", fallback: "2" },
      { key: "rise", type: "integer", fallback: "1" },
      { key: "grace", fallback: "0s" },
      { key: "on_failure", options: ["restart", "failover", "stop", "wait", "log"], fallback: "restart" },
    ],
  },
  {
    fields: [
      { key: "boot", options: ["last", "on", "off"], fallback: "last" },
      { key: "preferred_node", kinds: ["mirror"] },
      { key: "failback", kinds: ["mirror"], type: "boolean", fallback: "false" },
      { key: "ack", kinds: ["mirror"], options: ["memory", "disk", "fsync", "async"] },
      { key: "recovery_points", kinds: ["mirror"], options: ["off", "events", "periodic"], fallback: "off" },
      { key: "resync_max_rate", kinds: ["mirror"], example: "100MiB/s" },
    ],
  },
  {
    table: "application",
    fields: [
      { key: "start_timeout", fallback: "60s" },
      { key: "stop_timeout", fallback: "60s" },
      { key: "max_restarts", type: "integer", fallback: "3" },
      { key: "restart_window", fallback: "24h" },
    ],
  },
  {
    table: "virtual_ip",
    isArray: true,
    isOptional: true,
    kinds: ["mirror", "farm"],
    fields: [{ key: "name", fallback: "address" }, { key: "address", example: "10.0.0.100/24" }, { key: "interface", example: "eth0" }],
  },
  {
    table: "backup",
    isOptional: true,
    kinds: ["mirror"],
    fields: [{ key: "schedule", example: "30 2 * * *" }, { key: "command", type: "list" }, { key: "timeout", fallback: "12h" }],
  },
  { table: "variables", hasFreeKeys: true, fields: [] },
];

/** @type {Section[]} */
export const CLUSTER_SECTIONS = [
  { fields: [{ key: "profile", options: ["fast", "lan", "virtual", "wan"], fallback: "lan" }] },
  {
    table: "notify",
    isOptional: true,
    fields: [
      { key: "mail_server", example: "smtps://user:password@mail.example.org" },
      { key: "mail_from", example: "understudy@example.org" },
      { key: "mail_to", type: "list" },
      { key: "webhook", example: "https://chat.example.org/hook" },
      { key: "command", type: "list" },
    ],
  },
];
