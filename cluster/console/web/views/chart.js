// The graphs of a mirror's last hour.
import { request } from "../api.js";
import { h, setContent, svg } from "../dom.js";
import { formatDuration, formatSize, formatTime } from "../format.js";
import { t } from "../i18n.js";
import { findModule, getDetails, state } from "../state.js";

export const HISTORY_PAUSE_MS = 5000;
/** The periods in minutes. The graphs use the shortest one that contains all measurements. */
const PERIODS = [2, 5, 15, 30, 60];
const COMMIT_PARTS = /** @type {const} */ (["local_disk", "network", "peer_disk", "other"]);
const WIDTH = 360;
const HEIGHT = 64;

/** @param {string} module */
export async function loadHistory(module) {
  if (findModule(module)?.kind !== "mirror") return;
  getDetails(module).history = await request("GET /modules/{module}/history", { module });
}

/**
 * @param {Api.Sample[]} samples
 * @param {"throughput" | "commit_latency" | "lag_bytes"} metric
 * @param {(value: number) => string} format
 */
function chart(samples, metric, format) {
  const end = Date.parse(samples.at(-1)?.time ?? "");
  const oldest = samples.find(({ throughput, commit_latency, lag_bytes }) => (throughput ?? commit_latency ?? lag_bytes) != null);
  const minutes = PERIODS.find((period) => oldest && end - Date.parse(oldest.time) <= period * 60000) ?? 60;
  const peak = Math.max(0, ...samples.map((sample) => sample[metric] ?? 0));
  const computeX = (/** @type {Api.Sample} */ sample) => WIDTH * (1 - (end - Date.parse(sample.time)) / (minutes * 60000));
  // A value that was not measured leaves a gap, because it is not zero.
  /** @type {string[][][]} */
  const segments = [[]];
  for (const sample of samples) {
    const value = sample[metric];
    if (value == null) segments.push([]);
    else segments[segments.length - 1].push([computeX(sample).toFixed(1), (HEIGHT * (1 - (0.9 * value) / (peak || 1))).toFixed(1)]);
  }
  const drawn = segments.filter((points) => points.length > 0);
  const describe = (/** @type {Api.Sample | undefined} */ sample) => {
    const value = sample?.[metric];
    const commit = metric === "commit_latency" && sample?.commit;
    if (!commit) return value == null ? "–" : format(value);
    const largest = COMMIT_PARTS.reduce((a, b) => ((commit[b] ?? 0) > (commit[a] ?? 0) ? b : a));
    return `${format(commit.total)} (${t(`commit.${largest}`)})`;
  };
  const latest = state.isDisconnected ? "–" : describe(samples.at(-1));
  const reading = h("strong", {}, latest);
  const showPointedSample = (/** @type {PointerEvent} */ event) => {
    const { left, width } = plot.getBoundingClientRect();
    const sample = samples.find((one) => computeX(one) >= (WIDTH * (event.clientX - left)) / width);
    setContent(reading, sample ? `${formatTime(sample.time)}: ${describe(sample)}` : latest);
  };
  const summary = drawn.length > 0 ? t("peak", { value: format(peak) }) : t("no_samples");
  const plot = svg("svg", {
    viewBox: `0 0 ${WIDTH} ${HEIGHT}`,
    preserveAspectRatio: "none",
    role: "img",
    "aria-label": `${t(`metric.${metric}`)}: ${summary}`,
    onpointermove: showPointedSample,
    onpointerleave: () => setContent(reading, latest),
  },
  svg("path", { class: "grid", d: [0.1, 0.55, 1].map((share) => `M0 ${HEIGHT * share}H${WIDTH}`).join("") }),
  svg("path", { class: "area", d: drawn.map((points) => `M${points[0][0]} ${HEIGHT}L${points.join(" ")}V${HEIGHT}z`).join("") }),
  svg("path", { class: "line", d: drawn.map((points) => `M${points.join(" ")}h0`).join("") }));
  return h("figure", { class: "chart" },
    h("figcaption", {}, h("span", {}, t(`metric.${metric}`)), reading),
    plot,
    h("div", { class: "axis" }, h("span", {}, t("minutes_ago", { minutes })), h("span", {}, summary), h("span", {}, t("now"))));
}

/** @param {string} module */
export function historyCharts(module) {
  const samples = getDetails(module).history?.samples ?? [];
  return findModule(module)?.kind === "mirror" && h("div", { class: "charts" },
    chart(samples, "throughput", (value) => `${formatSize(value)}/s`),
    chart(samples, "commit_latency", formatDuration),
    chart(samples, "lag_bytes", formatSize));
}
