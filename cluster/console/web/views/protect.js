// Protects an application that runs under systemd, or the whole server, like `understudy protect`.
import { request } from "../api.js";
import { confirmAction, dialogButtons, onSubmit, openDialog } from "../dialog.js";
import { h, region, withPolling } from "../dom.js";
import { t, translateCode } from "../i18n.js";
import { buildLink } from "../router.js";
import { findModule, state } from "../state.js";
import { badge, field, prose, selectField, setupHeading } from "./widgets.js";

const POLL_PAUSE_MS = 1000;

/** The prefix of the form fields for the keys of a template. */
const KEY_PREFIX = "key ";

/** The keys of a template that the operation sets itself. */
const AUTOMATIC_KEYS = ["address", "node", "nodes"];

/** @type {Map<string, string[]>} The effects of each plan that this page has confirmed. */
const confirmedEffects = new Map();

const splitWords = (/** @type {string} */ text) => text.split(/\s+/).filter(Boolean);

const splitPaths = (/** @type {string} */ text) => text.split(",").map((path) => path.trim()).filter(Boolean);

/**
 * @param {string} title
 * @param {import("../dom.js").Content[]} items
 * @param {string} [tone]
 */
const renderSection = (title, items, tone) => items.length > 0 && h("section", { class: tone ? `callout ${tone}` : "stack" },
  h("h3", {}, title),
  h("ul", { lang: "en" }, items.map((item) => h("li", {}, typeof item === "string" ? prose(item) : item))));

const renderPath = (/** @type {Api.PlannedPath} */ { path, reason }) => [h("code", {}, path), `: ${reason}`];

const renderQuestion = (/** @type {Api.Question} */ { text, answers }, /** @type {number} */ index) => selectField(text, { name: `${index}`, required: true },
  [["", ""], ...answers.map(({ option, value }, choice) => [`${choice}`, t(`answer.${option}`, { value })])]);

/** @param {Api.ProtectionPlan} plan */
const renderPlan = ({ task, sections, compared, local, effects, notes, warnings, questions, problems, interruption }) => [
  renderSection(t("plan_problems"), problems.map(({ text, commands }) => [prose(text), commands.length > 0 && h("pre", {}, commands.join("\n"))]), "critical"),
  sections.map(({ title, items }) => renderSection(title, items)),
  renderSection(t("plan_units"), task.units),
  renderSection(t("plan_directories"), task.directories.filter((entry) => entry.is_declared || questions.length === 0).map(renderPath)),
  renderSection(t("plan_compared"), compared.map(renderPath)),
  renderSection(t("plan_local"), local.map(renderPath)),
  renderSection(t("plan_effects"), [...effects, ...notes, interruption]),
  renderSection(t("plan_warnings"), warnings, "warning"),
];

/**
 * Shows the plan for `choices`, and starts the operation if the user confirms it.
 * @param {Api.Operations["POST /protection/plan"]["input"]} choices
 * @param {import("../dom.js").Content} [findings] The results of earlier checks, which the dialog would hide.
 */
export async function confirmProtection(choices, findings) {
  const { id, plan } = await request("POST /protection/plan", {}, choices);
  const title = t("protect_title", { name: plan.task.module });
  if (!plan.changed) return openDialog(title, h("p", {}, t("already_protected")), dialogButtons());
  const planAgain = onSubmit((fields) => {
    const next = { directories: [], local_paths: [], ...structuredClone(choices) };
    for (const { option, value } of plan.questions.map(({ answers }, index) => answers[Number(fields[index])])) {
      if (option === "hostname" || option === "replace") next[option] = value;
      else next[option === "local" ? "local_paths" : "directories"].push(value);
    }
    return confirmProtection(next, findings);
  });
  if (plan.questions.length > 0) {
    return openDialog(title, h("form", { onsubmit: planAgain },
      plan.questions.map(renderQuestion), dialogButtons(h("button", { class: "primary" }, t("plan_again"))), renderPlan(plan)));
  }
  if (plan.problems.length > 0) return openDialog(title, renderPlan(plan), dialogButtons());
  confirmAction({ title, label: t("protect") }, [renderPlan(plan), findings], async () => {
    const { module } = await request("POST /protection", {}, { confirm: id });
    confirmedEffects.set(module, plan.effects);
    location.hash = buildLink("setup", module, "protect");
  });
}

const optional = (/** @type {string} */ name, placeholder = t("detected")) => ({ name, required: false, placeholder });

/** Returns the form that plans the move of this whole server into a system. */
export function systemForm() {
  const submit = onSubmit(({ name, address, kept_units, local_paths, size }) => confirmProtection({
    is_system: true,
    name,
    address: address || null,
    kept_units: splitWords(kept_units),
    local_paths: splitPaths(local_paths),
    values: size ? { size } : {},
  }));

  return h("form", { class: "card", onsubmit: submit },
    h("h2", {}, t("whole_server")),
    h("p", {}, t("whole_server_how")),
    h("div", { class: "fields" },
      field(t("module_name"), { name: "name", value: "system" }),
      field(t("template_key.address"), optional("address", t("example", { example: "10.0.0.100" })))),
    h("details", {}, h("summary", {}, t("more")),
      h("div", { class: "fields" },
        field(t("whole_server_units"), optional("kept_units", "")),
        field(t("service_local_paths"), optional("local_paths", "")),
        field(t("template_key.size"), optional("size")))),
    h("button", { class: "primary" }, t("inspect")));
}

/**
 * Returns the form that plans the protection of an application.
 * @param {{ unit?: string | null, template?: Api.Template }} detected
 */
export function protectionForm({ unit, template }) {
  const submit = onSubmit(async ({ units, name, address, directories, local_paths, hostname, ...keys }) => {
    const values = Object.entries(keys).filter(([, value]) => value).map(([key, value]) => [key.slice(KEY_PREFIX.length), value]);
    await confirmProtection({
      units: splitWords(units),
      name: name || null,
      address: address || null,
      directories: splitPaths(directories),
      local_paths: splitPaths(local_paths),
      hostname: hostname || null,
      values: Object.fromEntries(values),
    });
  });
  const keys = template?.keys.filter(({ name }) => !AUTOMATIC_KEYS.includes(name)) ?? [];
  const isCommon = (/** @type {Api.Key} */ key) => key.name === "clients" || (key.required && key.marker_files.length === 0);
  const renderKey = (/** @type {Api.Key} */ key) =>
    field(translateCode("template_key.", key.name), optional(KEY_PREFIX + key.name, key.default || t("example", key)), key.description);
  return h("form", { class: "card", onsubmit: submit },
    h("h2", {}, unit ? t("protect_title", { name: unit }) : t("from_unit")),
    h("div", { class: "fields" },
      field(t("service_name"), { name: "units", value: unit ?? "", placeholder: t("example", { example: "postfix dovecot" }) }),
      field(t("template_key.address"), optional("address", t("example", { example: "10.0.0.100" }))),
      keys.filter(isCommon).map(renderKey)),
    h("details", {}, h("summary", {}, t("more")),
      h("div", { class: "fields" },
        field(t("module_name"), optional("name")),
        field(t("service_directory"), optional("directories")),
        field(t("service_local_paths"), optional("local_paths", "")),
        field(t("service_hostname"), optional("hostname")),
        keys.filter((key) => !isCommon(key)).map(renderKey))),
    h("button", { class: "primary" }, t("inspect")));
}

/**
 * Shows the steps of the operation that protects the module `name`, and its result.
 * @param {string} name
 */
export function protectionProgress(name) {
  /** @type {Api.ConfigTask | null | undefined} */
  let task;
  const load = async () => {
    const { task: latest } = await request("GET /config/task");
    task = latest?.module === name ? latest : null;
    state.isApplyingChange = task?.state === "running";
  };
  const selectStep = () => {
    const hasBegun = (/** @type {string} */ action) => task?.steps.some((step) => step.action === action);
    return task?.state === "done" ? "done" : hasBegun("swap") ? "proof" : hasBegun("copy") ? "side" : "module";
  };
  const render = () => {
    if (task === null) return h("p", {}, h("a", { href: buildLink("module", name) }, t("open_module", { name })));
    if (!task) return h("p", { class: "empty" }, t("waiting"));
    const tone = task.state === "done" ? "ok" : task.state === "running" ? "neutral" : "critical";
    return h("section", { class: "card" },
      h("h2", {}, t("protect_title", { name }), " ", badge(tone, t(`task.${task.state}`))),
      h("ol", { class: "plan", lang: "en" }, task.descriptions.map((text) => h("li", {}, h("span", {}, prose(text))))),
      [...task.notes, task.error].map((text) => text && h("p", { class: "lines", lang: "en" }, prose(text))),
      task.state === "failed" && h("a", { class: "button", href: findModule(name) ? buildLink("module", name) : buildLink("setup") }, t("continue")),
      task.state === "done" && renderSection(t("plan_effects"), confirmedEffects.get(name) ?? []),
      task.state === "done" && h("div", { class: "row" },
        h("a", { class: "button primary", href: buildLink("settings") }, t("create_user")),
        h("a", { class: "button", href: buildLink("module", name) }, t("open_module", { name }))));
  };
  return withPolling(POLL_PAUSE_MS, load, [region(() => setupHeading(selectStep())), h("div", { role: "status", class: "live" }, region(render))]);
}
