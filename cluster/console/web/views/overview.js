// The overview of the cluster.
import { request } from "../api.js";
import { h, keyedRegion, refresh, region, withPolling } from "../dom.js";
import { t, translateCode } from "../i18n.js";
import { findSwitchoverTarget, getHealth, isServing, selectWorstLevel } from "../model.js";
import { buildLink } from "../router.js";
import { hasRole, state } from "../state.js";
import { HISTORY_PAUSE_MS, loadHistory } from "./chart.js";
import { causeBanner, needsAttention, operationBanner } from "./conditions.js";
import { failoverNotice, recentHistory } from "./history.js";
import { commandButton, fullestSpace, moduleRegion, resyncGauge } from "./summary.js";
import { topology } from "./topology.js";
import { icon, levelBadge, stateBadge, table } from "./widgets.js";

/** @typedef {import("../dom.js").Content} Content */

/** @param {(status: Api.Cluster) => Content} render */
const statusRegion = (render) => region(() => state.status && render(state.status));

/** @param {Api.Cluster} status */
const rateCluster = ({ causes }) => selectWorstLevel(causes.filter(needsAttention).map(({ level }) => level));

/** @param {Api.Module} module */
function healthCell(module) {
  const { level, code, situation } = getHealth(module);
  return [levelBadge(level), resyncGauge(module) ?? h("code", { class: "quiet", title: situation }, code)];
}

/** @param {Api.Module} module */
function servingCell({ nodes }) {
  const serving = nodes.filter(isServing);
  return serving.length === 0 ? "–" : serving.map(({ node }) => h("span", { class: "serving" }, icon("server"), node));
}

/** @param {Api.Module} module */
const otherNodesCell = ({ nodes }) => nodes.map((member) => !isServing(member) && h("span", { class: "name" }, member.node, " ", stateBadge(member)));

/**
 * Each cell is a region of its own, so that an update does not replace the link or button under the pointer.
 * @param {string[]} names
 */
function moduleTable(names) {
  /** @type {[string, (module: Api.Module) => Content][]} */
  const columns = [
    [t("module"), ({ name, kind }) => [
      h("a", { id: `module-${name}`, class: "name", href: buildLink("module", name) }, name), h("small", {}, translateCode("kind.", kind))]],
    [t("health"), healthCell],
    [t("serving_on"), servingCell],
    [t("other_nodes"), otherNodesCell],
    [t("virtual_ip"), ({ virtual_ips }) => virtual_ips.map(({ address }) => h("code", {}, address.split("/")[0]))],
    [t("free_space"), ({ name, kind, nodes }) => kind === "mirror" && fullestSpace(name, nodes, true)],
    ["", (module) => commandButton(module, "swap", { label: t("switch_to", { node: findSwitchoverTarget(module) }) })],
  ];
  return h("section", { class: "card", id: "modules", "aria-label": t("modules") },
    table(columns.map(([heading]) => heading), names.map((name) => columns.map(([, render]) => moduleRegion(name, render)))));
}

/** @param {Api.Cluster} status */
const noModules = ({ conditions }) => conditions.every(({ code }) => code !== "module_not_loaded") && h("section", { class: "card empty" },
  h("p", {}, t("no_modules")), hasRole("admin") && h("a", { class: "button primary", href: buildLink("setup") }, t("add_module")));

/** A login by link is valid on one node only, so without a user the console is lost with that node. */
function missingUserWarning() {
  const element = h("div", { class: "region" });
  const warning = h("p", { class: "callout" }, t("user_needed"), " ", h("a", { href: buildLink("settings") }, t("add_user")));
  request("GET /users").then(({ users }) => users.length === 0 && element.append(warning), () => {});
  return element;
}

/** Loads one history at a time, because the node serves only one such request at a time. */
async function loadHistories() {
  for (const { name } of state.status?.modules ?? []) await loadHistory(name).then(refresh, () => {});
}

/** @param {string} cluster */
export const overviewScreen = (cluster) => withPolling(HISTORY_PAUSE_MS, loadHistories, [
  h("header", {}, h("h1", {}, cluster), statusRegion((status) => levelBadge(rateCluster(status)))),
  statusRegion(({ operations }) => operations.map(operationBanner)),
  statusRegion(({ causes }) => causes.filter(needsAttention).map(causeBanner)),
  keyedRegion(() => (state.status?.modules ?? []).map(({ name }) => name), (names) => (names.length > 0 ? moduleTable(names) : statusRegion(noModules))),
  h("section", { class: "card", "aria-label": t("topology") }, statusRegion(topology)),
  statusRegion(({ modules }) => failoverNotice(modules)),
  statusRegion(({ causes }) => causes.filter((cause) => !needsAttention(cause)).map(causeBanner)),
  hasRole("admin") && missingUserWarning(),
  recentHistory(),
]);
