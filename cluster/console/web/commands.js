// The commands for modules and nodes. Each shows a preview, and runs only after a confirmation.
import { request } from "./api.js";
import { attempt, confirmAction, dialogButtons, onSubmit, openDialog, showToast } from "./dialog.js";
import { h } from "./dom.js";
import { formatSize, formatTime } from "./format.js";
import { t, translateCode } from "./i18n.js";
import { findSwitchoverTarget } from "./model.js";
import { findModule, listFindings } from "./state.js";
import { badge, facts, newestFiles, prose, selectField, stateBadge } from "./views/widgets.js";

/** @typedef {Api.Operations["POST /modules/{module}/{verb}"]["input"]} CommandInput */

/**
 * @param {Api.Verb} verb
 * @param {CommandInput} input
 */
export const labelCommand = (verb, { on }) => translateCode("command.", on == null ? verb : `${verb}_${on ? "on" : "off"}`);

/**
 * Warns about differences between the nodes that a switchover would expose.
 * @param {string} module
 */
const driftWarnings = (module) =>
  listFindings(module).map(({ code, text }) => code === "not_alike" && h("p", { class: "callout warning", lang: "en" }, prose(text)));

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
  const send = (/** @type {boolean} */ dry_run) => request("POST /modules/{module}/{verb}", { module, verb }, { ...input, dry_run });
  const { nodes, failed, chain, last_time, loss } = await send(true);
  const label = labelCommand(verb, input);
  const describeNode = (/** @type {string} */ node, /** @type {string} */ text) => h("p", {}, h("strong", {}, node), ": ", prose(text));
  confirmAction({ title: `${label}: ${module}`, label, isDestructive: verb === "stop" || Boolean(loss) }, [
    loss && h("p", { class: "callout critical" }, h("strong", {}, t("lost")), " ", h("span", { lang: "en" }, prose(loss))),
    verb === "promote" && input.accept !== "first" && unreachableWarnings(module),
    nodes.length > 0 && h("h3", {}, t("preview")),
    verb === "maintenance"
      ? h("p", {}, t(input.on ? "module_maintenance_begins" : "module_maintenance_ends"))
      : !chain && nodes.map(({ node, follows }) => describeNode(node, follows)),
    chain && h("ol", { class: "plan", lang: "en" }, chain.map((step) => h("li", {}, step))),
    failed && describeNode(failed.node, failed.error),
    verb === "swap" && driftWarnings(module),
    last_time && h("p", { class: "callout", lang: "en" }, last_time),
  ], async () => {
    const result = await send(false);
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
  const reports = await Promise.all(members.map(({ node }) => request("GET /modules/{module}/sides", { module }, { node })));
  const renderChoice = (/** @type {Api.FirstStartReport} */ { target, other, sides, doubt }) => {
    const side = sides.find(({ node }) => node === target);
    const amount = side?.files
      ? t("files", { files: side.files, size: formatSize(side.bytes ?? 0), time: side.newest ? formatTime(side.newest) : "?" })
      : t("no_files");
    const choose = () => previewCommand(module, "promote", { node: target, accept: "first", replace: doubt && other });
    return h("section", { class: "card" },
      h("h3", {}, target),
      h("p", {}, side?.complete === false && `${t("at_least")} `, side?.error ?? amount),
      newestFiles(side?.newest_files),
      doubt && h("p", { class: "callout warning" }, t("wrong_node", { reason: doubt.reason })),
      h("button", { class: doubt ? "danger" : "primary", onclick: choose }, t(doubt ? "use_anyway" : "use_data", { node: target })));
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
    on && modules.map(({ module, impact }) => impact === "switchover" && driftWarnings(module)),
  ], async () => {
    if (on && listImpacts(await predict()) !== listImpacts(modules)) throw new Error(t("preview_outdated"));
    await request("POST /nodes/{node}/maintenance", { node }, { on, accept_outage: hasOutage });
    showToast(t("accepted", { command: labelCommand("maintenance", { on }), target: node }));
  });
});
