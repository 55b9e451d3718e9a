// The events of all nodes, in which each switchover is one task.
import { request } from "../api.js";
import { h, refresh, region, withPolling } from "../dom.js";
import { formatDuration } from "../format.js";
import { t, translateCode } from "../i18n.js";
import { buildLink } from "../router.js";
import { hasRole, state } from "../state.js";
import { SWITCHOVER_STEPS, groupEvents } from "../tasks.js";
import { badge, card, prose, time } from "./widgets.js";

/** @typedef {import("../tasks.js").Task} Task */

const CHECK_PAUSE_MS = 500;
/** The age at which the events are loaded again although the status has not changed. */
const MAX_AGE_MS = 5000;
const EVENT_COUNT = 300;
const RECENT_COUNT = 5;

/**
 * Keeps `state.events` current while `content` is displayed.
 * @param {string | undefined} module
 * @param {import("../dom.js").Content} content
 */
export function withEvents(module, content) {
  let loaded = { status: state.status, time: -Infinity };
  const element = withPolling(CHECK_PAUSE_MS, async () => {
    if (loaded.status === state.status && performance.now() - loaded.time < MAX_AGE_MS) return;
    loaded = { status: state.status, time: performance.now() };
    const events = await request("GET /events", {}, { count: EVENT_COUNT, module });
    if (element.isConnected) state.events = events;
  }, content);
  return element;
}

/** @param {Api.Entry} event */
const eventRow = (event) => h("div", { class: event.reason_code.endsWith("failed") ? "event failure" : "event" },
  time(event.time),
  h("span", { class: "source" }, `${event.module} · ${event.node}`),
  h("span", { lang: "en" }, event.state && h("strong", {}, `${translateCode("state.", event.state)}: `), prose(event.reason),
    event.consequence && h("span", { class: "quiet" }, ` → ${event.consequence}`)));

/**
 * @param {Task} task
 * @param {string} idPrefix Distinguishes several views of one task.
 */
function taskRow({ start, events, state: taskState, step, target }, idPrefix) {
  const id = `${idPrefix}-${start.module}-${start.node}-${start.seq}`;
  const seconds = (Date.parse((events.filter(({ kind }) => kind === "state").at(-1) ?? start).time) - Date.parse(start.time)) / 1000;
  const stepText = translateCode("switchover.", SWITCHOVER_STEPS[step]);
  return h("details", { id, class: "task" },
    h("summary", { id: `${id}-summary`, class: "event" },
      time(start.time),
      h("span", { class: "source" }, start.module),
      h("span", { class: "row" },
        h("strong", {}, t(target ? "switchover_from_to" : "switchover_from", { from: start.node, to: target })),
        badge(taskState === "done" ? "ok" : taskState === "running" ? "neutral" : "warning", t(`task.${taskState}`)),
        taskState === "running"
          ? h("span", { class: "gauge" }, h("progress", { max: SWITCHOVER_STEPS.length, value: step + 0.5, "aria-label": stepText }), stepText)
          : h("span", { class: "quiet" }, formatDuration(seconds)))),
    events.map(eventRow));
}

const listItems = (includesOutput = false) =>
  groupEvents((state.events?.events ?? []).filter(({ kind }) => includesOutput || kind !== "output"), Date.now());

/** @param {(Task | Api.Entry)[]} items */
function renderItems(items) {
  if (!state.events) return h("p", { class: "empty" }, t("waiting"));
  const { unreachable } = state.events;
  return h("div", {},
    unreachable.length > 0 && h("p", { class: "quiet" }, t("events_missing", { nodes: unreachable.join(", ") })),
    items.length === 0 && h("p", { class: "empty" }, t("no_events")),
    items.map((item) => ("events" in item ? taskRow(item, "task") : eventRow(item))));
}

/**
 * Shows the module's switchover while it is in progress. It must be inside `withEvents`.
 * @param {string} module
 */
export const runningTasks = (module) => region(() => listItems().map((item) =>
  "events" in item && item.state === "running" && item.start.module === module && h("div", { class: "callout" }, taskRow(item, "running"))));

/**
 * Shows the latest events. It must be inside `withEvents`.
 * @param {string} [module]
 */
export const recentActivity = (module) => card(t("recent_activity"),
  region(() => renderItems(listItems().slice(0, RECENT_COUNT))),
  h("a", { href: module ? buildLink("module", module, "events") : buildLink("events") }, t("all_activity")));

/** @param {string} [module] */
export function activityLog(module) {
  const showOutput = h("input", { type: "checkbox", id: "show-output", onchange: refresh });
  return withEvents(module, h("section", { class: "card" },
    hasRole("operator") && h("label", { class: "row" }, showOutput, t("show_output")),
    region(() => renderItems(listItems(showOutput.checked)))));
}

export const activityScreen = () => [h("h1", {}, t("activity")), activityLog()];
