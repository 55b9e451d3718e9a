// A mirror's recovery points, and the rewind to one of them.
import { request } from "../api.js";
import { attempt, confirmAction, describeError, dialogButtons, openDialog } from "../dialog.js";
import { h, refresh, region, withPolling } from "../dom.js";
import { formatTime } from "../format.js";
import { t, translateCode } from "../i18n.js";
import { hasRole, state } from "../state.js";
import { card, prose, table, time } from "./widgets.js";

const POINTS_PAUSE_MS = 5000;
const PROGRESS_PAUSE_MS = 500;
const RECENT_COUNT = 10;

/** @param {string[]} steps */
const stepList = (steps) => h("ol", { class: "plan", lang: "en" }, steps.map((step) => h("li", {}, step)));

/**
 * @param {string} module
 * @param {string} node
 * @param {string} operation
 */
function showProgress(module, node, operation) {
  /** @type {{ progress?: Api.RewindProgress, error?: unknown }} */
  let latest = {};
  const load = async () => {
    if (latest.progress && latest.progress.state !== "running") return;
    latest = await request("GET /modules/{module}/rewind", { module }, { node, operation })
      .then((progress) => ({ progress }), (error) => ({ ...latest, error }));
  };
  const render = () => [
    h("p", { role: "status" }, h("strong", {}, translateCode("task.", latest.progress?.state ?? "running"))),
    stepList(latest.progress?.steps ?? []),
    latest.progress?.state === "done" && h("p", {}, t("rewind_undo")),
    latest.progress?.error && h("p", { class: "callout critical", lang: "en" }, prose(latest.progress.error)),
    Boolean(latest.error) && describeError(latest.error),
  ];
  openDialog(`${t("operation.rewind")}: ${module}`, withPolling(PROGRESS_PAUSE_MS, load, region(render)), dialogButtons());
}

/**
 * @param {string} module
 * @param {Api.RecoveryPoint} point
 */
const previewRewind = (module, point) => attempt(async () => {
  const send = (/** @type {boolean} */ dry_run) => request("POST /modules/{module}/rewind", { module }, { point: point.id, dry_run });
  const { steps } = await send(true);
  const label = t("operation.rewind");
  confirmAction({ title: `${label}: ${module}`, label, isDestructive: true }, [
    h("p", { class: "callout critical" }, t("rewind_warning", { module, time: formatTime(point.time) })),
    h("h3", {}, t("preview")),
    stepList(steps),
  ], async () => {
    const { operation } = await send(false);
    // The confirmation closes its dialog first.
    if (operation) setTimeout(() => showProgress(module, point.node, operation));
  });
});

/**
 * Lists the points, newest first. It is empty while the module has none.
 * @param {string} module
 */
export function recoveryPoints(module) {
  /** @type {Pick<Api.RecoveryPointList, "points" | "unreachable">} */
  let list = { points: [], unreachable: [] };
  let showsAll = false;
  const load = async () => {
    list = await request("GET /modules/{module}/points", { module });
  };
  const showAll = () => {
    showsAll = true;
    refresh();
  };

  const row = (/** @type {Api.RecoveryPoint} */ point) => [
    time(point.time),
    translateCode("point.", point.cause),
    point.node,
    hasRole("admin") && !state.isDisconnected &&
      h("button", { id: `rewind-${point.id}`, class: "danger", onclick: () => previewRewind(module, point) }, t("rewind_here")),
  ];
  const render = () => list.points.length > 0 && card(t("recovery_points", { module }),
    list.unreachable.length > 0 && h("p", { class: "quiet" }, t("points_missing", { nodes: list.unreachable.join(", ") })),
    table([t("point_time"), t("point_cause"), t("node"), ""], list.points.slice(showsAll ? 0 : -RECENT_COUNT).reverse().map(row)),
    !showsAll && list.points.length > RECENT_COUNT &&
      h("button", { id: `all-points-${module}`, onclick: showAll }, t("show_all_points", { count: list.points.length })));
  return withPolling(POINTS_PAUSE_MS, load, region(render));
}
