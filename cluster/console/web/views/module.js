// The page of one module.
import { request } from "../api.js";
import { choosePrimary } from "../commands.js";
import { h, keyedRegion, region, withPolling } from "../dom.js";
import { formatDuration, formatSize } from "../format.js";
import { t, translateCode } from "../i18n.js";
import { isInMaintenance, isUninitialized, rateReplication } from "../model.js";
import { buildLink } from "../router.js";
import { findModule, getDetails, hasRole } from "../state.js";
import { HISTORY_PAUSE_MS, historyCharts, loadHistory } from "./chart.js";
import { conditionBanners } from "./conditions.js";
import { configEditor } from "./config.js";
import { farmShares } from "./farm.js";
import { moduleLog, recentHistory } from "./history.js";
import { storageTab } from "./storage.js";
import { commandButton, healthSummary, isOffered, moduleBadges, moduleFacts, moduleRegion } from "./summary.js";
import { badge, card, icon, prose, stateBadge, table, time } from "./widgets.js";

/** @param {Api.Module} module */
const actions = (module) => [
  commandButton(module, "start"),
  commandButton(module, "swap"),
  commandButton(module, "restart"),
  commandButton(module, "reset"),
  isOffered(module, "promote") && !isUninitialized(module) &&
    h("button", { id: "promote", onclick: () => choosePrimary(module.name) }, `${t("command.promote")}…`),
  commandButton(module, "stop", { style: "danger" }),
];

/** @param {Api.ModuleOnNode} member */
const memberBox = (member) => h("section", { class: member.reachable ? "node" : "node lost", id: `member-${member.node}` },
  h("header", {}, icon("server"), h("h3", {}, member.node), member.node_maintenance && badge("warning", t("maintenance")), stateBadge(member)),
  h("p", { lang: "en" }, member.reason),
  member.reachable && [
    member.last_failure && h("p", { class: "callout warning" }, `${t("earlier_failure")} `, h("span", { lang: "en" }, prose(member.last_failure.reason))),
    member.application_output && !member.last_failure?.reason.includes(member.application_output) && h("pre", { lang: "en" }, member.application_output),
    member.congestion && h("p", { class: "callout warning" },
      t("congested", { size: formatSize(member.congestion.bytes), time: formatDuration(member.congestion.seconds) })),
    h("p", { class: "quiet" }, member.data && `${translateCode("data.", member.data)} · `, member.since && [t("since"), " ", time(member.since)]),
  ]);

/** @param {Api.Module} module */
export function members(module) {
  const boxes = module.nodes.map(memberBox);
  if (module.kind !== "mirror" || boxes.length !== 2) return h("div", { class: "columns" }, boxes);
  const { tone, label } = rateReplication(module);
  const { lag } = getDetails(module.name);
  return h("div", { class: "pair" },
    boxes[0],
    h("div", { class: "links" },
      h("div", { class: `link ${tone}` }, h("span", {}, `${t("replication")}: ${t(label)}`)),
      lag && label !== "disconnected" && h("small", { id: "lag" }, t("lag", { size: formatSize(lag.bytes), time: formatDuration(lag.seconds) }))),
    boxes[1]);
}

/** @param {Api.Module} module */
function checks(module) {
  const result = (/** @type {Api.Check} */ { ok, unconfirmed, output }) => {
    if (ok == null) return output ? badge("warning", t("check_not_passed")) : badge("neutral", t("check_not_run"));
    return !ok ? badge("critical", t("check_fails")) : unconfirmed ? badge("warning", t("check_unconfirmed")) : badge("ok", t("check_passes"));
  };
  const row = (/** @type {Api.Check} */ check) => [
    h("strong", { class: "name" }, check.name),
    h("span", { class: "name" }, check.node ?? module.node),
    result(check),
    [check.since && h("span", { class: "quiet" }, t("since"), " ", time(check.since)), (!check.ok || check.unconfirmed) && check.output && h("pre", { lang: "en" }, check.output)],
  ];
  return module.checks.length > 0 && h("section", { class: "card", id: "checks" },
    h("header", {}, h("h2", {}, t("checks")),
      hasRole("admin") && h("a", { class: "actions", id: "edit-checks", href: buildLink("module", module.name, "config") }, t("edit_checks"))),
    table([t("name"), t("node"), t("result"), t("details")], module.checks.map(row)));
}

/** @param {Api.Module} module */
function automation(module) {
  /**
   * @param {"failover" | "checks" | "maintenance"} verb
   * @param {boolean} isOn
   */
  const row = (verb, isOn) => h("li", {},
    h("span", {}, h("strong", {}, t(`automation.${verb}`)), " ",
      badge(isOn === (verb === "maintenance") ? "warning" : "neutral", t(isOn ? "on" : "off")), h("small", {}, t(`automation.${verb}_hint`))),
    commandButton(module, verb, { input: { on: !isOn } }));
  return card(t("automation"), h("ul", { class: "rows" },
    module.kind === "mirror" && row("failover", module.failover),
    (module.checks.length > 0 || !module.checks_on) && row("checks", module.checks_on),
    row("maintenance", isInMaintenance(module))));
}

/** @param {string} name */
function summaryTab(name) {
  let canLag = findModule(name)?.kind === "mirror";
  const load = async () => {
    if (canLag) {
      const response = await request("GET /modules/{module}/lag", { module: name }).catch(() => null);
      getDetails(name).lag = response?.lag;
      canLag = response?.can_lag ?? true;
    }
    await loadHistory(name);
  };
  return withPolling(HISTORY_PAUSE_MS, load, [
    moduleRegion(name, healthSummary),
    moduleRegion(name, conditionBanners),
    card(t("nodes"), moduleRegion(name, members), moduleRegion(name, moduleFacts), region(() => historyCharts(name))),
    moduleRegion(name, farmShares),
    moduleRegion(name, checks),
    moduleRegion(name, automation),
    recentHistory(name),
  ]);
}

/**
 * @param {string} name
 * @param {string} selected
 */
export const moduleScreen = (name, selected) => keyedRegion(() => findModule(name)?.kind ?? null, (kind) => {
  if (!kind) return [h("h1", {}, name), h("p", { class: "card empty" }, t("module_gone"))];
  const tabs = [
    { path: "", label: t("summary"), render: summaryTab },
    ...(kind === "mirror" ? [{ path: "storage", label: t("storage"), render: storageTab }] : []),
    ...(hasRole("admin") ? [{ path: "config", label: t("configuration"), render: configEditor }] : []),
    { path: "events", label: t("log"), render: moduleLog },
  ];
  const current = tabs.find(({ path }) => path === selected) ?? tabs[0];
  return [
    h("header", {}, h("h1", {}, name), moduleRegion(name, moduleBadges), h("div", { class: "actions" }, moduleRegion(name, actions))),
    h("nav", { class: "tabs", "aria-label": name },
      tabs.map((tab) => h("a", { href: buildLink("module", name, tab.path), "aria-current": tab === current && "page" }, tab.label))),
    current.render(name),
  ];
});
