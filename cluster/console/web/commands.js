// The commands for modules and nodes. Each shows a preview, and runs only after a confirmation.
import { request } from "./api.js";
import { attempt, confirmAction, dialogButtons, onSubmit, openDialog, showToast } from "./dialog.js";
import { h } from "./dom.js";
import { formatSize, formatTime } from "./format.js";
import { t, translateCode } from "./i18n.js";
import { findSwitchoverTarget } from "./model.js";
import { findModule, listConditions } from "./state.js";
import { badge, facts, newestFiles, prose, selectField, stateBadge } from "./views/widgets.js";

/** @typedef {Api.Operations["POST /modules/{module}/{verb}"]["input"]} CommandInput */

/**
 * @param {Api.Verb} verb
 * @param {CommandInput} input
 */
export const labelCommand = (verb, { on }) => translateCode("command.", on == null ? verb : `${verb}_${on ? "on" : "off"}`);

/**
 * Warns about the module's conditions that have one of `codes`.
 * @param {string} module
 * @param {string[]} codes
 */
const conditionWarnings = (module, ...codes) =>
  listConditions(module).map(({ code, text, paths }) => codes.includes(code) &&
    h("p", { class: "callout warning", lang: "en" }, prose(text), paths?.map((path) => [" ", h("code", {}, h("bdi", {}, path))])));

/**
 * Warns that an unreachable node may still be serving.
 * @param {string} module
 */
const unreachableWarnings = (module) =>
  findModule(module)?.nodes.map(({ node, reachable }) => !reachable && h("p", { class: "callout warning" }, t("switch_off_first", { node })));

/**
 * @param {string} module
 * @param {Api.Verb} verb
 * @param {CommandInput} input
 */
async function showPreview(module, verb, input) {
  const send = (/** @type {CommandInput} */ options) => request("POST /modules/{module}/{verb}", { module, verb }, { ...input, ...options });
  const { nodes, failed, steps, last_outage, loss } = await send({ dry_run: true });
  const label = labelCommand(verb, input);
  const describeNode = (/** @type {string} */ node, /** @type {string} */ text) => h("p", {}, h("strong", {}, node), ": ", prose(text));
  confirmAction({ title: `${label}: ${module}`, label, isDestructive: verb === "stop" || Boolean(loss) }, [
    loss && h("p", { class: "callout critical" }, h("strong", {}, t(verb === "swap" ? "left_behind" : "lost")), " ", h("span", { lang: "en" }, prose(loss))),
    verb === "promote" && input.accept !== "first" && unreachableWarnings(module),
    nodes.length > 0 && h("h3", {}, t("preview")),
    verb === "maintenance"
      ? h("p", {}, t(input.on ? "module_maintenance_begins" : "module_maintenance_ends"))
      : !steps && nodes.map(({ node, effect }) => describeNode(node, effect)),
    steps && h("ol", { class: "plan", lang: "en" }, steps.map((step) => h("li", {}, step))),
    failed && describeNode(failed.node, failed.error),
    verb === "swap" && conditionWarnings(module, "drift", "hosts_differ", "hosts_changed"),
    last_outage && h("p", { class: "callout", lang: "en" }, last_outage),
  ], async () => {
    const result = await send({ confirmed: verb === "swap" && Boolean(loss) });
    if (result.failed) throw new Error(`${result.failed.node}: ${result.failed.error}`);
    showToast(t("accepted", { command: label, target: module }));
  });
}

/**
 * @param {string} name The module.
 * @param {Api.Verb} verb
 * @param {CommandInput} input
 */
export function previewCommand(name, verb, input = {}) {
  // With a named target, a late confirmation cannot reverse a switchover by another operator.
  const module = findModule(name);
  const target = verb === "swap" && module ? { to: findSwitchoverTarget(module) } : {};
  return attempt(() => showPreview(name, verb, { ...input, ...target }));
}

/**
 * Shows the data on both nodes before the administrator chooses the source of the first start.
 * @param {string} module
 */
export const chooseInitialData = (module) => attempt(async () => {
  const members = findModule(module)?.nodes ?? [];
  const reports = await Promise.all(members.map(({ node }) => request("GET /modules/{module}/first-start", { module }, { node })));
  const renderChoice = (/** @type {Api.FirstStartReport} */ { target, other, nodes, warning }) => {
    const side = nodes.find(({ node }) => node === target);
    const amount = side?.files
      ? t("files", { files: side.files, size: formatSize(side.bytes ?? 0), time: side.newest ? formatTime(side.newest) : "?" })
      : t("no_files");
    const choose = () => previewCommand(module, "promote", { node: target, accept: "first", replace: warning && other });
    return h("section", { class: "card" },
      h("h3", {}, target),
      h("p", {}, side?.complete === false && `${t("at_least")} `, side?.error ?? amount),
      newestFiles(side?.newest_files),
      warning && h("p", { class: "callout warning" }, t("wrong_node", { reason: warning.reason })),
      h("button", { class: warning ? "danger" : "primary", onclick: choose }, t(warning ? "use_anyway" : "use_data", { node: target })));
  };
  openDialog(t("choose_data"), h("div", { class: "columns" }, reports.map(renderChoice)), dialogButtons());
});

/** @param {string} module */
export function choosePrimary(module) {
  const members = findModule(module)?.nodes ?? [];
  const candidates = members.filter((member) => member.reachable && member.state !== "STOP");
  /** @type {(member: Api.ModuleOnNode) => [string, import("./dom.js").Content]} */
  const describeMember = (member) => [member.node, [stateBadge(member), " ", member.reachable && member.data && translateCode("data.", member.data)]];
  /** @type {Api.Accept[]} */
  const losses = ["outdated", "inconsistent", "split"];
  const submit = onSubmit(({ node, accept }) => showPreview(module, "promote", { node, accept: losses.find((loss) => loss === accept) }));
  openDialog(`${t("command.promote")}: ${module}`, h("form", { onsubmit: submit },
    facts(...members.map(describeMember)),
    selectField(t("node"), { name: "node" }, candidates.map(({ node }) => [node, node])),
    selectField(t("accept"), { name: "accept" }, [["", t("nothing_lost")], ...losses.map((loss) => [loss, translateCode("accept.", loss)])]),
    dialogButtons(h("button", { class: "primary" }, t("preview")))));
}

/**
 * @param {string} node
 * @param {boolean} on
 */
export const previewNodeMaintenance = (node, on) => attempt(async () => {
  const predict = async () => (await request("POST /nodes/{node}/maintenance", { node }, { on, dry_run: true })).modules;
  const listImpacts = (/** @type {Api.ModuleMaintenance[]} */ all) => `${all.map(({ module, impact }) => [module, impact])}`;
  const modules = await predict();
  const hasOutage = on && modules.some(({ impact }) => impact === "outage");
  const describe = (/** @type {Api.ModuleMaintenance} */ { module, impact, started }) => h("li", {},
    h("strong", {}, module), ": ",
    on ? translateCode("impact.", impact) : t(started ? "maintenance_resumes" : "maintenance_stays_stopped"), " ",
    on && impact === "outage" && badge("critical", t("outage")));
  const label = t(!on ? "command.maintenance_off" : hasOutage ? "accept_outage" : "command.maintenance_on");
  confirmAction({ title: t("node_maintenance_title", { node }), label, isDestructive: hasOutage }, [
    h("h3", {}, t("preview")),
    h("ul", {}, modules.map(describe)),
    on && h("p", { class: "callout warning" }, t("maintenance_warning", { node })),
    on && modules.map(({ module, impact }) => impact === "switchover" && conditionWarnings(module, "drift", "hosts_differ", "unreplicated_data")),
  ], async () => {
    if (on && listImpacts(await predict()) !== listImpacts(modules)) throw new Error(t("preview_outdated"));
    await request("POST /nodes/{node}/maintenance", { node }, { on, accept_outage: hasOutage });
    showToast(t("accepted", { command: labelCommand("maintenance", { on }), target: node }));
  });
});

/**
 * Acknowledges the warnings of a cause, or withdraws their acknowledgement.
 * @param {Api.Cause} cause
 */
export const previewAcknowledgement = ({ code, node, modules, acknowledged }) => attempt(async () => {
  const selection = { code, node: node || undefined, module: modules.length === 1 ? modules[0] : undefined, undo: acknowledged };
  const { conditions } = await request("POST /acknowledgements", {}, { ...selection, dry_run: true });
  const label = t(acknowledged ? "withdraw" : "acknowledge");
  confirmAction({ title: `${label}: ${code}`, label }, [
    conditions.map(({ text }) => h("p", { class: "callout warning", lang: "en" }, prose(text))),
    !acknowledged && h("p", {}, t("acknowledge_hint")),
  ], async () => {
    const { unreachable } = await request("POST /acknowledgements", {}, selection);
    if (unreachable.length > 0) showToast(t("not_recorded", { nodes: unreachable.join(", ") }));
  });
});

/**
 * Asks an operation to end at its next safe point.
 * @param {Api.RunningOperation} operation
 */
export const previewCancellation = ({ id, kind }) => confirmAction(
  { title: `${t("operation_cancel")}: ${translateCode("operation.", kind)}`, label: t("operation_cancel") },
  [h("p", {}, t("operation_cancel_hint"))],
  async () => { await request("POST /cancellations", {}, { id }); });
