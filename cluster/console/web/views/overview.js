// The overview of the cluster.
import { request } from "../api.js";
import { h, keyedRegion, refresh, region, withPolling } from "../dom.js";
import { formatSize } from "../format.js";
import { t } from "../i18n.js";
import { PENDING_CODES, findBackupStatus, findSwitchoverTarget, getHealth, selectWorstLevel, sortByLevel, sortBySeverity } from "../model.js";
import { buildLink } from "../router.js";
import { findModule, getDetails, hasRole, state } from "../state.js";
import { recentActivity, runningTasks, withEvents } from "./activity.js";
import { HISTORY_PAUSE_MS, historyCharts, loadHistory } from "./chart.js";
import { commandButton, healthSummary, lastBackup, moduleBadges, moduleFacts, moduleRegion, remedyButton } from "./summary.js";
import { topology } from "./topology.js";
import { card, levelBadge, prose } from "./widgets.js";

/** @typedef {import("../dom.js").Content} Content */

/** @param {(status: Api.Cluster) => Content} render */
const statusRegion = (render) => region(() => state.status && render(state.status));

/** @param {Api.Cluster} status */
const rateCluster = ({ modules, to_look_at }) =>
  selectWorstLevel([...modules.map(getHealth), ...(to_look_at ?? [])].map(({ level }) => level));

/** @param {Api.Cluster} status */
function tiles({ modules, nodes }) {
  /**
   * @param {string} label
   * @param {Content} value
   * @param {Content} [note]
   */
  const tile = (label, value, note) => h("div", { class: "card tile" }, h("span", {}, label), h("strong", {}, value), note && h("small", {}, note));
  const healthyCount = modules.filter((module) => getHealth(module).level === "ok").length;
  const [smallest] = modules.flatMap(({ name }) => getDetails(name).history?.space ?? []).sort((a, b) => a.free_bytes - b.free_bytes);
  const getBackupTime = (/** @type {Api.Module} */ module) => findBackupStatus(module)?.last_success ?? "";
  const [oldest] = modules.filter(findBackupStatus).sort((a, b) => getBackupTime(a).localeCompare(getBackupTime(b)));
  return h("div", { class: "tiles" },
    tile(t("healthy_modules"), `${healthyCount} / ${modules.length}`),
    tile(t("nodes_online"), `${nodes.filter(({ reachable }) => reachable).length} / ${nodes.length}`),
    tile(t("least_free_space"), smallest ? formatSize(smallest.free_bytes) : "–", smallest && `${smallest.name} ${t("on_node", smallest)}`),
    tile(t("last_backup"), oldest ? lastBackup(oldest) : "–", oldest ? oldest.name : t("no_schedule")));
}

/**
 * Lists the findings. Those that a module's summary already reports are omitted.
 * @param {Api.Finding[]} findings
 */
export function findingList(findings) {
  const rows = sortByLevel(findings, ({ level }) => level).map(({ level, code, module: name, text }) => {
    const module = findModule(name);
    if (module && getHealth(module).code === code) return null;
    const href = buildLink("module", name, /^(kept|backup_)/.test(code) ? "storage" : "");
    const details = href !== location.hash && h("a", { href }, t("details"));
    const action = module ? remedyButton(module, code) || details
      : PENDING_CODES.includes(code) && hasRole("admin") && h("a", { href: buildLink("config") }, t("details"));
    return h("li", {}, h("span", { class: `dot ${level === "ok" ? "neutral" : level}` }), h("span", { lang: "en" }, prose(text)), action);
  });
  return rows.some(Boolean) && card(t("attention"), h("ul", { class: "findings" }, rows));
}

/**
 * Names the modules that are not healthy, because their cards may be far down the page.
 * @param {Api.Cluster} status
 */
const problemBanners = ({ modules }) => sortBySeverity(modules).map((module) => {
  const { level, what } = getHealth(module);
  return level !== "ok" && h("p", { class: `callout ${level}` },
    h("span", { lang: "en" }, prose(what)), " ", h("a", { id: `problem-${module.name}`, href: buildLink("module", module.name) }, t("details")));
});

/** @param {string} name */
const moduleCard = (name) => h("section", { class: "card", id: `card-${name}` },
  h("header", {},
    h("h2", {}, h("a", { id: `module-${name}`, href: buildLink("module", name) }, name)),
    moduleRegion(name, moduleBadges),
    h("div", { class: "actions" }, moduleRegion(name, (module) =>
      commandButton(module, "swap", { label: t("switch_to", { node: findSwitchoverTarget(module) }) })))),
  moduleRegion(name, healthSummary),
  runningTasks(name),
  moduleRegion(name, moduleFacts),
  region(() => historyCharts(name)));

/** @param {Api.Cluster} status */
const noModules = ({ warnings }) => warnings.every(({ code }) => code !== "module_not_loaded") && h("section", { class: "card empty" },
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
export const overviewScreen = (cluster) => withPolling(HISTORY_PAUSE_MS, loadHistories, withEvents(undefined, [
  h("header", {}, h("h1", {}, cluster), statusRegion((status) => levelBadge(rateCluster(status)))),
  statusRegion(problemBanners),
  hasRole("admin") && missingUserWarning(),
  statusRegion(tiles),
  statusRegion(({ to_look_at }) => findingList(to_look_at ?? [])),
  card(t("topology"), statusRegion(topology)),
  keyedRegion(() => (state.status?.modules ?? []).map(({ name }) => name), (names) => (names.length > 0 ? names.map(moduleCard) : statusRegion(noModules))),
  recentActivity(),
]));
