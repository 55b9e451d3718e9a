// The cluster's history and a module's log, as in `understudy log` and `understudy log MODULE`.
import { request } from "../api.js";
import { describeError } from "../dialog.js";
import { byId, h, keyedRegion, refresh, region, withPolling } from "../dom.js";
import { formatTime } from "../format.js";
import { t, translateCode } from "../i18n.js";
import { buildLink } from "../router.js";
import { hasRole, state } from "../state.js";
import { layOutTimeline } from "../timeline.js";
import { recoveryPoints } from "./rewind.js";
import { badge, card, prose, selectField, time } from "./widgets.js";

const POLL_PAUSE_MS = 3000;
const EVENT_COUNT = 300;
const RECENT_COUNT = 5;
/** The selectable periods, in seconds. */
const PERIODS = { hour: 3600, day: 86400, week: 7 * 86400, all: null };

/**
 * Shows the latest response of `load`. A failure appears above it, because it is outdated then.
 * @template Response
 * @param {() => Promise<Response>} load
 * @param {((response: Response) => import("../dom.js").Content)[]} parts Each is a region.
 */
function polledView(load, ...parts) {
  /** @type {{ response?: Response, error?: unknown }} */
  let latest = {};
  const update = async () => {
    latest = await load().then((response) => ({ response }), (error) => ({ ...latest, error }));
  };
  return withPolling(POLL_PAUSE_MS, update, [
    region(() => (latest.error && !state.isDisconnected ? describeError(latest.error) : !latest.response && h("p", { class: "empty" }, t("waiting")))),
    parts.map((render) => region(() => (latest.response ? render(latest.response) : null))),
  ]);
}

/** Green would suggest that the record describes a healthy state. */
const selectTone = (/** @type {Api.HistoryRecord} */ { level, kind }) => (level === "ok" || kind === "gap" ? "neutral" : level);

const buildRowId = (/** @type {Api.HistoryRecord} */ { id, node, began }) => encodeURIComponent(`${id}-${node}-${began}`);

const labelKind = (/** @type {Api.HistoryRecord} */ { kind, level }) => (kind === "condition" && level !== "ok" ? t(`level.${level}`) : translateCode("record.", kind));

/** @param {Api.HistoryRecord} record */
const recordRow = (record) => h("li", { class: "event", id: buildRowId(record), tabindex: -1 },
  time(record.began), h("span", {}, badge(selectTone(record), labelKind(record))), h("span", { lang: "en" }, prose(record.text)));

/** @param {HTMLElement[]} rows Oldest first. */
const newestFirst = (rows) => (rows.length > 0 ? h("ul", { class: "events" }, rows.reverse()) : h("p", { class: "empty" }, t("no_events")));

/** @param {Api.HistoryRecord} record */
function labelLane(record) {
  const { kind, code, modules, node } = record;
  if (kind === "condition" && code) return translateCode("condition.", code);
  return kind === "command" ? labelKind(record) : `${labelKind(record)}: ${modules[0] ?? node}`;
}

/**
 * Draws the records. For keyboards and screen readers, the list below it has the same content.
 * @param {Api.HistoryRecord[]} records
 * @param {number | null} seconds
 */
function timeline(records, seconds) {
  const { lanes, ticks } = layOutTimeline(records, labelLane, Date.now(), seconds);
  // The content security policy forbids the `style` attribute, but not the property.
  const place = (/** @type {HTMLElement} */ element, /** @type {number} */ left, width = 0) =>
    Object.assign(element, { style: `left: ${left.toFixed(1)}%; width: ${width.toFixed(1)}%` });
  const mark = (/** @type {import("../timeline.js").Mark} */ { record, left, width }) => place(h("span", {
    class: `mark ${selectTone(record)}`,
    "data-kind": record.kind,
    title: `${formatTime(record.began)}: ${record.text}`,
    onclick: () => byId(buildRowId(record)).focus(),
  }), left, width);
  return h("div", { class: "timeline", role: "img", "aria-label": t("timeline") },
    [...lanes].map(([label, marks]) => [
      h("span", {}, label),
      h("div", { class: "lane" }, ticks.map(({ left }) => place(h("span", { class: "tick" }), left)), marks.map(mark))]),
    h("small", {}, t("timeline_axis")),
    h("div", { class: "scale" }, ticks.map(({ left, label }) => place(h("small", {}, label), left))));
}

const listMirrors = () => (state.status?.modules ?? []).filter(({ kind }) => kind === "mirror").map(({ name }) => name);

export function historyScreen() {
  /** @type {keyof typeof PERIODS} */
  let period = "day";
  const onchange = (/** @type {{ target: { value: keyof typeof PERIODS } }} */ { target }) => {
    period = target.value;
    refresh();
  };
  const options = Object.keys(PERIODS).map((name) => [name, translateCode("period.", name)]);
  return [
    h("header", {}, h("h1", {}, t("history")), h("div", { class: "actions" }, selectField("", { onchange, "aria-label": t("period") }, options, period))),
    keyedRegion(() => PERIODS[period], (seconds) => polledView(() => request("GET /timeline", {}, { since_seconds: seconds }),
      ({ omitted }) => omitted > 0 && h("p", { class: "callout" }, t("records_omitted", { count: omitted })),
      ({ records }) => records.length > 0 && h("section", { class: "card" }, timeline(records, seconds)),
      ({ records }) => h("section", { class: "card" }, newestFirst(records.map(recordRow))))),
    keyedRegion(() => listMirrors().join(" "), () => listMirrors().map(recoveryPoints)),
  ];
}

/**
 * Shows the latest records. Those of a node or of the cluster concern every module.
 * @param {string} [module]
 */
export const recentHistory = (module) => card(t("recent_history"),
  polledView(() => request("GET /timeline", {}, { count: module ? null : RECENT_COUNT }), ({ records }) =>
    newestFirst(records.filter(({ modules }) => !module || modules.length === 0 || modules.includes(module)).slice(-RECENT_COUNT).map(recordRow))),
  h("a", { href: buildLink("history") }, t("show_history")));

/**
 * Describes only the latest failover, because the loss of a node moves all its modules.
 * @param {Api.Module[]} modules
 */
export function failoverNotice(modules) {
  const [latest, ...others] = modules.flatMap(({ recent_failover }) => recent_failover ?? []).sort((a, b) => b.began.localeCompare(a.began));
  return latest && h("div", { class: "callout cause neutral", id: "recent-failover" },
    h("p", { lang: "en" }, h("strong", {}, `${labelKind(latest)}, `, time(latest.began), ": "), prose(latest.text)),
    others.length > 0 && h("small", {}, t("other_failovers", { count: others.length })),
    h("a", { href: buildLink("history") }, t("show_history")));
}

/** @param {Api.Entry} event */
const eventRow = (event) => h("li", { class: event.reason_code.endsWith("failed") ? "event failure" : "event" },
  time(event.time),
  h("span", { class: "quiet" }, event.node),
  h("span", { lang: "en" }, event.state && h("strong", {}, `${translateCode("state.", event.state)}: `), prose(event.reason),
    event.consequence && h("span", { class: "quiet" }, ` → ${event.consequence}`)));

/** @param {string} module */
export function moduleLog(module) {
  const showOutput = h("input", { type: "checkbox", id: "show-output", onchange: refresh });
  return h("section", { class: "card" },
    hasRole("operator") && h("label", { class: "row" }, showOutput, t("show_output")),
    keyedRegion(() => showOutput.checked, () => polledView(() => request("GET /events", {}, { count: EVENT_COUNT, module, omit_output: !showOutput.checked }), ({ events, unreachable }) => [
      unreachable.length > 0 && h("p", { class: "quiet" }, t("events_missing", { nodes: unreachable.join(", ") })),
      newestFirst(events.map(eventRow)),
    ])));
}
