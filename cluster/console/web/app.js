// The web console. The browser loads this file as is: there is no build step and no dependency.
import { language, languages, t } from "/texts.js";

/**
 * Page state: the logged-in user (`me`), the daemon's `status` and its sequence `number`, the time
 * since which the node has been `unreachable`, and `details` of the displayed module.
 */
const state = { me: null, status: null, number: 0, unreachable: null, events: null, showOutput: false, details: {} };
const byId = (id) => document.getElementById(id);

const LISTENERS = ["onclick", "onchange", "onsubmit"];

/** Creates an element. Attributes that are false or null are omitted. */
function h(name, attributes, ...children) {
  const element = document.createElement(name);
  for (const [key, value] of Object.entries(attributes ?? {})) {
    if (value === false || value == null) continue;
    if (LISTENERS.includes(key)) element[key] = value;
    else element.setAttribute(key, value === true ? "" : value);
  }
  element.append(...children.flat(Infinity).filter((child) => child != null && child !== false));
  return element;
}

/**
 * Sends an API request to this node. A thrown error carries the body as `reply` {what, why, cure}.
 */
async function api(path, method = "GET", body) {
  // The token is not a cookie, because cookies are sent to every port of the host, including the
  // application's.
  const token = sessionStorage.getItem("token");
  const headers = token ? { authorization: `Bearer ${token}` } : {};
  const options = { method, headers, signal: AbortSignal.timeout(method === "GET" ? 9000 : 45000), body: body && JSON.stringify(body) };
  const response = await fetch("/api/v1" + path, options);
  const text = await response.text();
  const reply = text ? JSON.parse(text) : null;
  if (response.ok) return reply;
  // A late response to a revoked session must not end the next one.
  if (response.status === 401 && path !== "/login" && token === sessionStorage.getItem("token")) logOut();
  throw Object.assign(new Error(reply?.why), { reply });
}

const sendCommand = (module, verb, args) => api(`/modules/${encodeURIComponent(module)}/${verb}`, "POST", args);
const hasRole = (role) => ["viewer", "operator", "admin"].indexOf(state.me.role) >= ["viewer", "operator", "admin"].indexOf(role);
const timeElement = (time) => (time ? h("time", { datetime: time }, new Date(time).toLocaleString(language())) : "");
const formatSize = (bytes) => {
  const unit = Math.min(5, Math.floor(Math.log2(Math.max(bytes, 1)) / 10));
  return `${(bytes / 1024 ** unit).toFixed(unit ? 1 : 0)} ${["B", "KiB", "MiB", "GiB", "TiB", "PiB"][unit]}`;
};

// ---- screens

function loginScreen() {
  const submit = async (event) => {
    event.preventDefault();
    const { name, password } = Object.fromEntries(new FormData(event.target));
    await logIn({ name, password });
  };
  return [
    h("h1", {}, "understudy"),
    h("form", { onsubmit: submit },
      h("label", {}, t("name"), h("input", { name: "name", id: "name", autocomplete: "username", required: true })),
      h("label", {}, t("password"), h("input", { name: "password", id: "password", type: "password", autocomplete: "current-password", required: true })),
      h("button", { class: "main" }, t("login"))),
    h("p", { id: "problem", role: "alert" }),
    h("p", { class: "quiet" }, withCode(t("first_login"))),
  ];
}

/** Fetches the support bundle with the session token and saves it as a download. */
const saveSupport = () => attempt(async () => {
  const url = URL.createObjectURL(new Blob([JSON.stringify(await api("/support"), null, 2)], { type: "application/json" }));
  h("a", { href: url, download: "understudy-support.json" }).click();
  URL.revokeObjectURL(url);
});

const verdict = (module) => module.verdict ?? { level: "warning", code: "", what: "", lost: "", todo: "" };

/** Renders the parts of `text` between backticks as code. */
const withCode = (text) => text.split("`").map((part, at) => (at % 2 ? h("code", {}, part) : part));

/** The command that resolves each reason code, as [verb, arguments, label]. */
const REMEDIES = {
  stopped: ["start"], gave_up: ["reset"], exhausted: ["reset"], failed_there: ["reset"], promotion_waits: ["promote"], engine_outdated: ["swap"],
  failover_off: ["failover", { on: true }, "failover_on"], checks_off: ["checks", { on: true }, "checks_on"], peer_stopped: ["start"], peer_gave_up: ["reset"],
  drained: ["drain", { on: false }, "undrain"], all_drained: ["drain", { on: false }, "undrain"],
};

function remedyButton(name, code) {
  const module = state.status.modules.find((module) => module.name === name);
  const first = code === "first_start" || (code === "stopped" && module && isNew(module));
  const [verb, args = {}, label = verb] = REMEDIES[code] ?? [];
  if (!module || !(first ? hasRole("admin") : verb && hasRole(verb === "promote" ? "admin" : "operator"))) return null;
  const node = verb === "drain" ? module.nodes.find((on) => on.reason_code === "drained")?.node : undefined;
  const act = first ? () => chooseInitialData(module) : () => previewCommand(module, verb, { ...args, node }, label);
  return h("button", { class: "main", id: `cure-${code}-${name}`, "aria-describedby": `module-${name}`, onclick: act }, t(first ? "choose_data" : label));
}

const isNew = (module) => module.kind === "mirror" && module.nodes.every((on) => !on.data);

/** Cards lose their colour while the node is unreachable, because the status may be stale. */
const cardClass = (level) => `card ${state.unreachable ? "" : level}`;

const maintenanceBadge = () => [" ", h("span", { class: "level maintenance" }, t("maintenance"))];

function card(module, fallback) {
  const { level, code, what, lost, todo } = verdict(module);
  return h("section", { id: `card-${module.name}`, class: cardClass(level) },
    h("h2", {}, h("a", { id: `module-${module.name}`, href: `#/module/${encodeURIComponent(module.name)}` }, module.name), " ",
      h("span", { class: "level" }, state.unreachable ? t("last_known") : level.toUpperCase()), module.nodes.some((on) => on.maintenance) && maintenanceBadge()),
    h("div", { lang: "en" }, h("p", {}, withCode(what)), lost && h("p", {}, withCode(lost)), todo && h("p", {}, h("strong", {}, withCode(todo)))),
    !state.unreachable && (remedyButton(module.name, code) ?? fallback));
}

function switchoverButton(module) {
  const to = module.nodes.find((on) => on.reachable && on.state === "SECOND" && on.readiness === "ready");
  return to && hasRole("operator") && h("button", { id: `move-${module.name}`, "aria-describedby": `module-${module.name}`, onclick: () => previewCommand(module, "swap", {}) }, t("move", to));
}

const mostSevereFirst = (modules) => ["critical", "warning", "ok"].flatMap((level) => modules.filter((module) => verdict(module).level === level));

function overview() {
  const { modules, to_look_at } = state.status;
  const item = (finding) => h("li", {}, h("span", { lang: "en" }, withCode(finding.text)), " ", remedyButton(finding.module, finding.code) ??
    (finding.module && h("a", { href: `#/module/${encodeURIComponent(finding.module)}` }, finding.module)));
  return [
    h("h1", {}, state.status.cluster),
    modules.length ? mostSevereFirst(modules).map((module) => card(module, switchoverButton(module))) : h("p", {}, t("no_modules")),
    to_look_at?.length > 0 && [h("h2", {}, t("attention")), h("ul", {}, to_look_at.map(item))],
  ];
}

const nodeCard = (on) => h("section", { class: cardClass(!on.reachable ? "critical" : on.readiness === "ready" ? "ok" : "warning") },
  h("h2", {}, on.node, " ", h("span", { class: "level" }, on.reachable ? on.state : t("unreachable")), on.node_maintenance && maintenanceBadge()),
  h("p", { lang: "en" }, on.reason),
  on.reachable && on.congestion && h("p", {}, h("strong", {}, t("congested", { size: formatSize(on.congestion.bytes), seconds: on.congestion.seconds.toFixed(1) }))),
  on.reachable && h("p", { class: "quiet" }, on.data, " ", on.since && [t("since"), " ", timeElement(on.since)]));

function replicationLink(module) {
  const { resync } = module;
  if (resync) {
    const [done, all] = resync.bytes_total ? [resync.bytes_done, resync.bytes_total] : [resync.files_done, resync.files_total];
    const left = resync.eta_seconds == null ? "" : ` (${Math.ceil(resync.eta_seconds)} s)`;
    return h("div", { class: "way" }, h("span", { "aria-hidden": "true" }, "⇢"), t("resync") + left, h("progress", { max: all || 1, value: done, "aria-label": t("resync") }));
  }
  const secondary = module.nodes.find((on) => on.state === "SECOND");
  const connected = secondary?.reachable && secondary.session;
  const syncState = module.nodes.some((on) => on.congestion) ? "lags" : "synced";
  const arrow = !connected ? "⇹" : secondary === module.nodes[1] ? "→" : "←";
  return h("div", { class: "way" }, h("span", { "aria-hidden": "true" }, arrow), t(!connected ? "disconnected" : secondary.readiness === "ready" ? syncState : "resync"));
}

const pair = (module) => h("div", { class: "pair" }, nodeCard(module.nodes[0]), replicationLink(module), nodeCard(module.nodes[1]));

const newestFiles = (files) => files?.length > 0 && [h("p", {}, t("newest")), h("ul", { class: "files" },
  files.map((file) => h("li", {}, h("code", {}, h("bdi", {}, file.name)), " ", h("div", { class: "quiet" }, formatSize(file.bytes), ", ", timeElement(file.time)))))];

function conflictCopies(module, { node, reachable }) {
  const trees = module.kept.filter((tree) => tree.node === node).sort((a, b) => b.time.localeCompare(a.time));
  // The entries with the same ID are the parts of one copy, one for each directory.
  const copies = [...new Set(trees.map((tree) => tree.id))].map((id) => trees.filter((tree) => tree.id === id));
  const part = (tree) => h("div", {},
    h("p", {}, tree.directory ? `${tree.directory}: ` : "", h("strong", {}, t("amount", { files: tree.files, size: formatSize(tree.bytes) })), ", ", t(tree.whole ? "kept_whole" : "kept_changed")),
    newestFiles(state.details.kept?.find((one) => one.node === node && one.path === tree.path)?.newest_files));
  const one = (parts) => h("div", { class: "tree" },
    h("p", {}, timeElement(parts[0].time), `: ${parts[0].reason}`),
    parts.map(part),
    h("p", { class: "quiet" }, t("kept_how", { node }), " ", h("code", {}, `understudy kept ${module.name} export ${parts[0].id} DIR`)));
  return h("section", { class: "card" }, h("h3", {}, node), copies.length ? copies.map(one) : h("p", {}, t(reachable ? "kept_none" : "disconnected")));
}

function findServerDialog(module) {
  const lookUp = onSubmit(async ({ client }) => {
    const { rules } = await api(`/modules/${encodeURIComponent(module.name)}/whose?client=${encodeURIComponent(client)}`);
    showDialog(client, h("ul", {}, rules.map((rule) => h("li", {}, `${rule.protocol} ${rule.port}${rule.last_port ? `-${rule.last_port}` : ""}: ${rule.server ?? t("no_server")}`))));
  });
  showDialog(t("find_server"), h("form", { onsubmit: lookUp }, field(t("client"), "client"), h("button", { class: "main" }, t("check"))));
}

function moduleScreen(name) {
  const module = state.status.modules.find((module) => module.name === name);
  if (!module) return [h("h1", {}, name), h("p", {}, t("module_gone"))];
  const mirror = module.kind === "mirror";
  const act = (verb, args = {}, label = verb, grave = false) =>
    h("button", { id: `act-${verb}`, class: grave && "grave", onclick: () => previewCommand(module, verb, args, label) }, t(label));
  const running = module.nodes.some((on) => on.state !== "STOP");
  const actions = [
    module.nodes.some((on) => on.reachable && on.state === "STOP") && act("start"), running && act("restart"), mirror && running && act("swap"), running && act("stop", {}, "stop", true),
    mirror && hasRole("admin") && h("button", { id: "act-promote", onclick: () => (isNew(module) ? chooseInitialData(module) : choosePrimary(module)) }, t("promote")),
    mirror && act("failover", { on: !module.failover }, module.failover ? "failover_off" : "failover_on"),
    module.checks.length > 0 && act("checks", { on: !module.checks_on }, module.checks_on ? "checks_off" : "checks_on"),
    act("reset"),
  ];
  const shares = module.farm?.map?.servers ?? [];
  const share = (server) => h("li", {}, `${server.name}: ${t(server.drained ? "drained" : server.serving ? "serves" : "idle")}, ${Math.round(server.share * 100)} % `,
    hasRole("operator") && h("button", { id: `drain-${server.name}`, "aria-description": server.name, onclick: () => previewCommand(module, "drain", { node: server.name, on: !server.drained }, server.drained ? "undrain" : "drain") },
      t(server.drained ? "undrain" : "drain")));
  const check = (one) => h("li", {}, `${one.name} ${t("on")} ${one.node ?? module.node}: ${one.ok == null ? t("unknown") : one.ok ? t("passes") : t("fails")} `, !one.ok && one.output);
  return [
    h("h1", {}, module.name), card(module),
    mirror && module.nodes.length === 2 ? pair(module) : module.nodes.map(nodeCard),
    state.details.lag && h("p", { id: "lag" }, t("lag", { size: formatSize(state.details.lag.bytes), seconds: state.details.lag.seconds.toFixed(1) })),
    module.virtual_ips.map((one) => h("p", {}, `${t("address")} ${one.address} `, !one.node ? t("nowhere") : module.kind === "farm" ? t("shared") : `${t("on")} ${one.node}`)),
    hasRole("operator") && h("div", { class: "actions" }, actions),
    shares.length > 0 && [h("h2", {}, t("shares")), h("ul", {}, shares.map(share)), h("button", { id: "whose", onclick: () => findServerDialog(module) }, t("find_server"))],
    module.checks.length > 0 && [h("h2", {}, t("checks")), h("ul", {}, module.checks.map(check))],
    module.kept.length > 0 && [h("h2", {}, t("kept")), h("div", { class: "sides" }, module.nodes.map((on) => conflictCopies(module, on)))],
    h("p", {}, h("a", { id: "events", href: `#/events/${encodeURIComponent(name)}` }, t("timeline"))),
  ];
}

function timeline(module) {
  if (!state.events) return [h("h1", {}, t("timeline")), h("p", {}, t("waiting"))];
  const shown = state.events.filter((event) => state.showOutput || event.kind !== "output").reverse();
  const row = (event) => h("tr", {}, h("td", {}, timeElement(event.time)), h("td", {}, event.node), h("td", {}, event.module),
    h("td", { lang: "en" }, event.state && h("strong", {}, event.state, " "), event.reason, event.consequence && h("span", { class: "quiet" }, ` → ${event.consequence}`)));
  const toggle = (event) => { state.showOutput = event.target.checked; render(); };
  return [
    h("h1", {}, t("timeline"), module && `: ${module}`),
    h("label", {}, h("input", { type: "checkbox", id: "lines", checked: state.showOutput, onchange: toggle }), " ", t("show_output")),
    h("table", { class: "rows" },
      h("thead", {}, h("tr", {}, ["time", "server", "module", "what"].map((key) => h("th", { scope: "col" }, t(key))))),
      h("tbody", {}, shown.map(row))),
  ];
}

function settings() {
  const setLanguage = (event) => { localStorage.setItem("language", event.target.value); render(); };
  const test = () => attempt(async () => {
    const { told } = await api("/notices", "POST", {});
    showDialog(t("notifications"), told.length ? h("ul", {}, told.map((one) => h("li", {}, `${one.who}: ${one.error ?? t("sent")}`))) : t("no_recipients"));
  });
  return [
    h("h1", {}, t("settings")),
    hasRole("admin") && [h("h2", {}, t("users")), h("div", { id: "users" }), userForm()],
    hasRole("operator") && [h("h2", {}, t("notifications")), h("button", { id: "test", onclick: test }, t("test"))],
    h("h2", {}, t("trust")), h("p", {}, t("trust_how"), " ", h("a", { href: "/authority.pem", download: "understudy-authority.pem" }, t("authority"))),
    h("p", {}, t("authority_fingerprint"), " ", h("code", { id: "authority-fingerprint" })),
    h("p", {}, t("fingerprint", state.me), " ", h("code", { id: "fingerprint" })),
    hasRole("admin") && [h("h2", {}, t("help")), h("button", { id: "support", onclick: saveSupport }, t("bundle"))],
    h("label", {}, t("language"), h("select", { id: "language", lang: language(), onchange: setLanguage }, languages.map((one) => h("option", { value: one, selected: one === language() }, one)))),
  ];
}

function userForm() {
  const submit = (event) => {
    event.preventDefault();
    const form = event.target;
    attempt(async () => {
      const { name, role, password } = Object.fromEntries(new FormData(form));
      reportUnreachable(await api("/users", "POST", { name, role: role || null, password }));
      form.reset();
      await fillUsers();
    });
  };
  return h("form", { onsubmit: submit },
    h("label", {}, t("name"), h("input", { name: "name", id: "new-name", autocomplete: "off", required: true })),
    h("label", {}, t("role"), h("select", { name: "role", id: "new-role" }, h("option", { value: "" }, t("role_unchanged")), ["viewer", "operator", "admin"].map((role) => h("option", { value: role }, t(role))))),
    h("label", {}, t("password"), h("input", { name: "password", id: "new-password", type: "password", autocomplete: "new-password" })),
    h("button", {}, t("add")));
}

const reportUnreachable = ({ unreachable }) => unreachable.length > 0 && showDialog(t("users"), t("not_updated", { nodes: unreachable.join(", ") }));

async function fillSettings() {
  const { fingerprint, authority_fingerprint } = await api("/certificate");
  byId("authority-fingerprint")?.replaceChildren(authority_fingerprint);
  byId("fingerprint")?.replaceChildren(fingerprint);
  if (hasRole("admin")) await fillUsers();
}

async function fillUsers() {
  const { users } = await api("/users");
  const remove = (name) => confirm(`${t("remove")}: ${name}?`) && attempt(async () => { reportUnreachable(await api(`/users/${encodeURIComponent(name)}`, "DELETE")); await fillUsers(); });
  const row = (user) => h("li", {}, `${user.name}, ${t(user.role)} `, h("button", { onclick: () => remove(user.name) }, `${t("remove")}: ${user.name}`));
  if (byId("users")) fill(byId("users"), h("ul", {}, users.map(row)));
}

// ---- setup: `understudy console` serves the first three steps, and the daemon serves the rest

/**
 * Setup state: `progress` and `started` on a node without a daemon, the `templates`, and the
 * primary of each new module `before` its test switchover.
 */
const setup = { progress: null, started: null, templates: null, before: new Map() };
const unconfigured = () => state.me.consoles.length === 0;

function step(now, ...content) {
  const name = (one) => h("li", { "aria-current": one === now && "step" }, t(`step_${one}`));
  return [h("h1", {}, `${t("setup")}: ${t(`step_${now}`)}`), h("ol", { class: "steps" }, ["server", "witness", "other", "module", "side", "proof"].map(name)), content];
}

const field = (label, name, attributes) =>
  h("label", {}, label, h("input", { name, required: true, autocomplete: "off", autocapitalize: "off", spellcheck: "false", ...attributes }));

/**
 * Returns a submit listener that passes the non-empty fields to `work`, one submission at a time.
 */
const onSubmit = (work) => async (event) => {
  event.preventDefault();
  if (byId("main").ariaBusy) return;
  byId("main").ariaBusy = "true";
  const filled = [...new FormData(event.target)].map(([name, value]) => [name, value.trim()]).filter(([, value]) => value);
  await attempt(() => work(Object.fromEntries(filled), event.target));
  byId("main").ariaBusy = null;
};

async function advance(verb, body) {
  setup.progress = await api(`/setup/${verb}`, "POST", body);
  render();
  byId("main").focus();
}

function serverSteps() {
  if (setup.started) return handOver(setup.started);
  const { step: now = "start", invitation, trouble } = setup.progress ?? {};
  if (now === "start") return [h("p", {}, t("waiting"))];
  const own = (id) => field(t("own_name"), "node", { id, value: state.me.node });
  if (now === "server") return step(now,
    h("form", { class: "card", "aria-label": t("is_first"), onsubmit: onSubmit((fields) => advance("init", { ...fields, addresses: fields.addresses.split(/[ ,]+/) })) },
      h("h2", {}, t("is_first")), field(t("cluster_name"), "name"), own("first-name"),
      field(t("own_addresses"), "addresses", { value: location.hostname.replace(/[[\]]/g, "") }), h("button", { class: "main" }, t("init"))),
    h("form", { class: "card", "aria-label": t("is_invited"), onsubmit: onSubmit((fields) => advance("join", fields)) },
      h("h2", {}, t("is_invited")), field(t("first_address"), "to"), field(t("code"), "code", { inputmode: "numeric" }), own("guest-name"),
      h("button", { class: "main" }, t("join"))));
  const invite = (witness, label, kind) => h("button", { id: label, class: kind, onclick: () => attempt(() => advance("invite", { witness })) }, t(label));
  const other = now === "other" || invitation?.witness === false;
  return step(other ? "other" : "witness",
    h("p", {}, t(now === "other" ? "has_witness" : "no_witness")),
    invitation && h("section", { class: "card" }, h("p", {}, withCode(t(other ? "on_other" : "on_witness"))),
      h("dl", {}, h("dt", {}, t("first_address")), h("dd", {}, invitation.to), h("dt", {}, t("code")), h("dd", { id: "code" }, invitation.code)),
      h("p", { class: "quiet" }, withCode(t("invited", invitation)))),
    trouble && h("p", { class: "card warning", role: "alert" }, trouble),
    h("div", { class: "actions" }, now === "witness" && !invitation?.witness && invite(true, "invite_witness", !invitation && "main"),
      invitation?.witness !== false && invite(false, other ? "invite_other" : "without_witness", other && "main")));
}

/**
 * The daemon uses a different certificate. Browsers prompt for a certificate only on a page load,
 * so the link must change more than the fragment.
 */
const handOver = ({ link, at_boot }) => [
  h("h1", {}, t(link ? "is_node" : "is_witness")),
  !at_boot && h("p", { class: "card warning" }, withCode(t("not_at_boot"))),
  link && [h("p", {}, t("warns_again")), h("p", {}, h("code", {}, link.fingerprint)),
    h("button", { class: "main", onclick: () => location.assign(link.url.replace("#", "?setup#")) }, t("continue"))],
];

/** Polls the setup progress until the daemon is running. */
async function pollSetup(me) {
  while (state.me === me && setup.progress?.step !== "start") {
    const before = setup.progress;
    const progress = await api("/setup").catch(() => null);
    // The response to a command may have updated the progress in the meantime.
    if (progress && setup.progress === before) setup.progress = progress;
    if (before?.step === "witness" && progress?.step === "other") fill(byId("news"), t("has_witness"));
    state.unreachable = state.me && !progress;
    render();
    await new Promise((after) => setTimeout(after, 500));
  }
  if (state.me !== me) return;
  await attempt(async () => { setup.started = await api("/setup/start", "POST", {}); });
  state.unreachable = state.me && !setup.started;
  render();
  byId("main").focus();
}

function moduleStep() {
  const choose = ({ target }) => byId("draft").replaceChildren(moduleForm(setup.templates.find(({ name }) => name === target.value)));
  const select = h("select", { id: "template", onchange: choose }, h("option", { disabled: true, selected: true }, "…"));
  attempt(async () => {
    setup.templates ??= (await api("/templates")).templates;
    select.append(...setup.templates.map(({ name }) => h("option", {}, name)));
  });
  return step("module", h("label", {}, t("application"), select), h("div", { id: "draft" }));
}

function moduleForm(template) {
  const input = (key) => [
    field([h("b", {}, key.name), `: ${key.meaning}`], key.name,
      { required: key.required, "aria-describedby": `found-${key.name}`, placeholder: isFound(key) ? t("detected") : key.default || t("example", key) }),
    h("div", { id: `found-${key.name}` })];
  const isFound = (key) => key.beside.length > 0 || ["node", "nodes"].includes(key.name);
  const usual = (key) => key.required || key.kind === "address" || isFound(key);
  const finding = ({ severity, node, text }) => h("p", { class: `card ${severity === "error" ? "critical" : "warning"}` }, `${t(severity)}, ${node}: `, withCode(text));
  // "module name" cannot collide with a template key, because keys contain no spaces.
  const check = async ({ "module name": name, ...given }, form) => {
    const { values, findings, services } = await api("/modules", "POST", { name, template: template.name, values: given, dry_run: true });
    const errors = findings.filter(({ severity }) => severity === "error");
    byId("findings").replaceChildren(...findings.filter(({ key }) => !key).map(finding));
    for (const { name } of template.keys) {
      byId(`found-${name}`).replaceChildren(...findings.filter(({ key }) => key === name).map(finding));
      Object.assign(form.elements[name], { value: values[name] ?? "", ariaInvalid: errors.some(({ key }) => key === name) });
    }
    if (form.querySelector("details .card")) form.querySelector("details").open = true;
    if (errors.length) return form.querySelector("[aria-invalid=true]")?.focus();
    const make = onSubmit(async () => {
      await api("/modules", "POST", { name, template: template.name, values, stop: services });
      byId("dialog").close();
      location.hash = `#/${template.kind === "mirror" ? "setup" : "module"}/${encodeURIComponent(name)}`;
    });
    showDialog(t("preview"), findings.map(finding),
      h("ul", {}, services.map((one) => h("li", {}, h("strong", {}, t("stops", one)))), h("li", {}, t("creates", { name }))),
      h("form", { onsubmit: make }, h("button", { class: "main" }, t("create"))));
  };
  return h("form", { onsubmit: onSubmit(check) }, h("p", {}, template.summary, ". ", !template.proven && t("unproven")),
    field(t("module_name"), "module name", { value: template.name }), template.keys.filter(usual).map(input),
    h("details", {}, h("summary", {}, t("more")), template.keys.filter((key) => !usual(key)).map(input)),
    h("div", { id: "findings", role: "alert" }), h("button", { class: "main" }, t("check")));
}

function mirrorSteps(name) {
  const module = state.status.modules.find((module) => module.name === name);
  if (!module) return [h("p", {}, t("waiting"))];
  if (isNew(module)) return step("side", h("p", {}, t("side_how")), h("button", { class: "main", id: "good", onclick: () => chooseInitialData(module) }, t("choose_data")));
  const serves = module.can_fail_over.now && module.nodes.find((on) => on.state === "PRIM" && on.readiness === "ready")?.node;
  if (serves && !setup.before.has(name)) setup.before.set(name, serves);
  const from = setup.before.get(name);
  return step("proof", serves && (serves === from
    ? [h("p", {}, t("proof_how")), h("button", { class: "main", id: "proof", onclick: () => previewCommand(module, "swap", {}) }, t("swap"))]
    : [h("p", { role: "status" }, h("strong", {}, t("proved", { name, from, to: serves }))), h("a", { href: "#/settings" }, t("create_user"))]),
    card(module), pair(module));
}

// ---- commands: show a preview first, then ask for confirmation

/** Opens the dialog. No button has the initial focus, so a held key cannot confirm a command. */
function openDialog(title, content, ...buttons) {
  const dialog = byId("dialog");
  byId("dialog-content").replaceChildren(h("h2", { id: "dialog-title", tabindex: -1 }, title), ...content.flat(Infinity).filter(Boolean), h("div", { class: "actions" }, buttons));
  if (!dialog.open) {
    // Remember the ID, because the page may be re-rendered and the browser could not restore the
    // focus.
    const from = document.activeElement?.id;
    dialog.onclose = () => (byId(from) ?? byId("main")).focus();
    fill(byId("dialog-news"), []);
    dialog.showModal();
  }
  (dialog.querySelector("input") ?? byId("dialog-title")).focus();
}

const closeButton = (label) => h("button", { onclick: () => byId("dialog").close() }, t(label));
const showDialog = (title, ...content) => openDialog(title, content, closeButton("close"));

function showError({ reply, message }) {
  showDialog(t("refused"), reply?.what && h("p", {}, h("strong", {}, reply.what)), h("p", {}, reply?.why ?? message), reply?.cure && h("p", {}, reply.cure));
}

async function attempt(work) {
  try { await work(); } catch (error) { if (state.me) showError(error); }
}

const previewCommand = (module, verb, args, label = verb) => attempt(async () => {
  const { nodes, failed, chain, last_time } = await sendCommand(module.name, verb, { ...args, dry_run: true });
  const execute = () => attempt(async () => {
    const done = await sendCommand(module.name, verb, args);
    if (done.failed) showError({ reply: { what: done.failed.node, why: done.failed.error } });
    else showDialog(`${t(label)}: ${module.name}`, h("p", {}, t("accepted")));
  });
  const of = (node, text) => h("p", {}, h("strong", {}, node), ": ", text);
  const title = t(label).replace(/ ?…$/, "");
  openDialog(`${title}: ${module.name}`, [
    nodes.length > 0 && h("h3", {}, t("preview")),
    // For a promotion, the per-node description names the data loss that is being accepted.
    (!chain || (verb === "promote" && args.accept !== "first")) && nodes.map((one) => of(one.node, one.follows)),
    chain && h("ol", { lang: "en" }, chain.map((step) => h("li", {}, step))),
    failed && of(failed.node, failed.error), last_time && h("p", { lang: "en" }, last_time),
    h("p", { class: "quiet" }, t("confirm_hint")),
  ], h("button", { class: "main", onclick: execute }, title), closeButton("cancel"));
});

/** First start: shows the data on both nodes before the administrator chooses the source. */
const chooseInitialData = (module) => attempt(async () => {
  const found = await Promise.all(module.nodes.map((on) => api(`/modules/${encodeURIComponent(module.name)}/sides?node=${encodeURIComponent(on.node)}`)));
  const choice = ({ target, other, sides, doubt }) => {
    const side = sides.find((side) => side.node === target);
    const has = side.error ?? (side.files ? t("files", { files: side.files, size: formatSize(side.bytes), time: side.newest ? new Date(side.newest).toLocaleString(language()) : "?" }) : t("none"));
    const args = { node: target, accept: "first", ...(doubt && { replace: other }) };
    return h("section", { class: "card" }, h("h3", {}, target), h("p", {}, side.complete === false && `${t("at_least")} `, has), newestFiles(side.newest_files),
      h("button", { class: doubt ? "grave" : "main", onclick: () => previewCommand(module, "promote", args, "promote") },
        doubt ? t("use_anyway", { why: doubt.reason }) : t("use_data", { node: target })));
  };
  showDialog(t("choose_data"), h("div", { class: "sides" }, found.map(choice)));
});

const choosePrimary = (module) => {
  const submit = (event) => {
    event.preventDefault();
    const { node, accept } = Object.fromEntries(new FormData(event.target));
    previewCommand(module, "promote", { node, accept: accept || null }, "promote");
  };
  showDialog(t("promote"), h("form", { onsubmit: submit },
    h("label", {}, t("server"), h("select", { name: "node" }, module.nodes.map((on) => h("option", {}, on.node)))),
    h("label", {}, t("accept"), h("select", { name: "accept" },
      h("option", { value: "" }, t("nothing_lost")), ["outdated", "inconsistent", "split"].map((value) => h("option", { value }, t(value))))),
    h("button", { class: "main" }, t("preview"))));
};

// ---- the page

const route = () => location.hash.replace(/^#\//, "").split("/").map(decodeURIComponent);

/**
 * Identifies a DOM node across renders. A button's key includes its label, so it cannot turn into a
 * different button during a click.
 */
const identity = (node) => `${node.nodeName} ${!node.tagName ? "" : node.tagName === "BUTTON" ? node.id + node.textContent :
  node.id || node.getAttribute("name") || node.getAttribute("href") || (node.classList[0] ?? node.querySelector("[id]")?.id)}`;

/**
 * Updates only the differences. Replacing an element would lose the focus, a click in progress, and
 * a screen reader's position.
 */
function patch(target, next) {
  const spare = new Map();
  for (const node of target.childNodes) spare.set(identity(node), [...spare.get(identity(node)) ?? [], node]);
  const wanted = [...next.childNodes].map((node) => {
    const old = spare.get(identity(node))?.shift();
    if (old?.tagName) {
      for (const name of old.getAttributeNames()) if (!node.hasAttribute(name)) old.removeAttribute(name);
      for (const { name, value } of node.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
      for (const listener of LISTENERS) old[listener] = node[listener];
      patch(old, node);
    } else if (old && old.data !== node.data) old.data = node.data;
    return old ?? node;
  });
  [...spare.values()].flat().forEach((node) => node.remove());
  wanted.forEach((node, at) => {
    // Moving an element loses the focus, so the other nodes are moved around the focused one.
    if (node.contains(document.activeElement)) while (target.childNodes[at] !== node) target.childNodes[at].remove();
    else if (target.childNodes[at] !== node) target.insertBefore(node, target.childNodes[at] ?? null);
  });
}

function fill(target, content) {
  const focused = document.activeElement;
  patch(target, h(target.tagName, {}, content));
  if (!focused.isConnected) (byId(focused.id) ?? byId("main")).focus({ preventScroll: true });
}

/** Announces changed health summaries to screen readers, most severe first. */
function announce(before, now) {
  const summaryKey = (module) => `${module.name} ${verdict(module).code} ${module.nodes.map((on) => on.state)}`;
  const known = new Set(before.modules.map(summaryKey));
  const changed = mostSevereFirst(now.modules).filter((module) => !known.has(summaryKey(module)));
  if (!changed.length) return;
  const messages = changed.slice(0, 3).map(verdict).map(({ level, what }) => h("p", { lang: "en" }, `${level}: ${what}`));
  // Screen readers ignore live regions behind a modal dialog.
  const [active, inactive] = byId("dialog").open ? ["dialog-news", "news"] : ["news", "dialog-news"];
  fill(byId(active), [messages, changed.length > messages.length && t("more_changes", { count: changed.length - messages.length })]);
  fill(byId(inactive), []);
}

/** Rendering is paused while a button is pressed, for at most 500 ms, so that it does not move. */
let renderPause = null;
function pauseRendering(milliseconds) {
  clearTimeout(renderPause);
  renderPause = setTimeout(() => { renderPause = null; render(); }, milliseconds);
}
addEventListener("pointerdown", ({ target }) => target.closest("main a, main button") && pauseRendering(500));
addEventListener("click", () => renderPause && pauseRendering(0));

function render() {
  document.documentElement.lang = language();
  const [screen, name] = route();
  const link = (to, key) => h("a", { href: `#/${to}`, "aria-current": screen === to && "page" }, t(key));
  fill(byId("head"), state.me ? [
    h("b", {}, `${state.me.name} @ ${state.me.node}`),
    !unconfigured() && h("nav", {}, link("", "overview"), link("events", "timeline"), hasRole("admin") && link("setup", "setup"), link("settings", "settings")),
    !unconfigured() && h("button", { id: "logout", onclick: revokeSession }, t("logout"))] : []);
  const away = byId("away");
  away.hidden = !state.unreachable;
  if (state.unreachable) {
    // If the page was loaded from a virtual IP, the node may be up and only the address gone.
    const here = state.me.consoles.find((console) => console.url === `${location.origin}/`);
    const others = state.me.consoles.filter((console) => console !== here);
    fill(away, unconfigured() ? withCode(t("setup_unreachable"))
      : [t("node_unreachable", { node: here?.node ?? location.hostname }), " ", others.map((other) => h("a", { href: other.url }, `${other.node} `)), h("br"), t("reload")]);
  }
  // Do not re-render the settings page, because the user may be typing.
  if (screen === "settings" && state.me && byId("language")?.lang === language()) return;
  const main = byId("main");
  if (!state.me) { if (!byId("password")) fill(main, loginScreen()); }
  else if (unconfigured()) fill(main, serverSteps());
  else if (!state.status) fill(main, [h("p", {}, t("waiting"))]);
  else if (screen === "module") fill(main, moduleScreen(name));
  else if (screen === "setup" && hasRole("admin")) { if (name || !byId("template")) fill(main, name ? mirrorSteps(name) : moduleStep()); }
  else if (screen === "events") fill(main, timeline(name));
  else if (screen === "settings") { fill(main, settings()); attempt(fillSettings); }
  else fill(main, overview());
  document.title = [state.me && main.querySelector("h1")?.textContent, "understudy"].filter(Boolean).join(" – ");
}

/** Logs out on all nodes. The page forgets the token even if the request fails. */
function revokeSession() {
  const revoked = api("/logout", "POST", {});
  history.replaceState(null, "", "/#/");
  logOut();
  revoked.catch(({ reply }) => reply?.reason_code !== "unauthenticated" && showDialog(t("logout"), t("not_revoked")));
}

function logOut() {
  sessionStorage.removeItem("token");
  Object.assign(state, { me: null, status: null, number: 0, unreachable: null, details: {} });
  fill(byId("news"), []);
  byId("dialog").close();
  byId("dialog-content").replaceChildren();
  render();
}

async function logIn(credentials) {
  try {
    if (credentials) sessionStorage.setItem("token", (await api("/login", "POST", credentials)).token);
    state.me = await api("/me");
    render();
    (unconfigured() ? pollSetup : pollStatus)(state.me);
  } catch (error) {
    render();
    if (credentials) byId("problem").textContent = [error.reply?.why ?? error.message, error.reply?.cure].filter(Boolean).join("; ");
  }
}

/**
 * Loads the timeline. A failure may be caused by another node, so it does not mark this one
 * unreachable.
 */
async function readEvents() {
  const [screen, name] = route();
  if (screen !== "events" || !state.me) return;
  const request = api(`/events?count=300${name ? `&module=${encodeURIComponent(name)}` : ""}`);
  state.events = await request.then(({ events }) => events, () => state.events);
}

/**
 * Loads details of the displayed module that the status lacks. Status updates do not wait for it.
 */
async function readDetails() {
  const [[screen, name], { details }] = [route(), state];
  const module = screen === "module" && state.status?.modules.find((module) => module.name === name);
  if (!module || details.loading) return;
  const read = (resource, extra) => api(`/modules/${encodeURIComponent(name)}/${resource}`).then((reply) => Object.assign(details, reply, extra), () => { details.lag = null; });
  const trees = JSON.stringify([module.kept, module.nodes.map((on) => on.reachable)]);
  details.loading = true;
  await Promise.all([details.ahead !== false && read("lag"), hasRole("admin") && module.kept.length > 0 && details.trees !== trees && read("kept", { trees })]);
  details.loading = false;
  if (!renderPause) render();
}

/** Long-polls the status for as long as `me` is logged in. */
async function pollStatus(me) {
  while (state.me === me) {
    try {
      const { number, status } = await api(`/status?after=${state.number}`);
      if (state.me !== me) return;
      if (status && state.status) announce(state.status, status);
      Object.assign(state, { unreachable: null, ...(status && { number, status }) });
      me.node = status?.node ?? me.node;
      readDetails();
      await readEvents();
    } catch {
      if (state.me !== me) return;
      state.unreachable ??= Date.now();
      await new Promise((after) => setTimeout(after, 1000));
    }
    if (!renderPause) render();
  }
}

/** Returns the token of a one-time login link, and removes it from the URL immediately. */
function takeLinkToken() {
  const token = location.hash.match(/^#([0-9a-f]{64})$/)?.[1];
  if (token) history.replaceState(null, "", location.search === "?setup" ? "/#/setup" : "/#/");
  return token && { link: token };
}

addEventListener("hashchange", async () => {
  const credentials = takeLinkToken();
  if (credentials) return logIn(credentials);
  Object.assign(state, { events: null, details: {} });
  readDetails();
  render();
  byId("main").focus();
  scrollTo(0, 0);
  await readEvents();
  render();
});
logIn(takeLinkToken());
