// Arranges the records of the history on a time axis. Positions are percentages of its length.

/** @typedef {{ record: Api.HistoryRecord, left: number, width: number }} Mark */

const MINUTE_MS = 60 * 1000;
const DAY_MS = 24 * 60 * MINUTE_MS;
/** The distances between ticks that are shorter than a day. */
const TICK_STEPS_MS = [1, 2, 5, 10, 15, 30, 60, 120, 240, 360, 720].map((minutes) => minutes * MINUTE_MS);
const MAX_TICK_INTERVALS = 6;

/**
 * Returns the marks of each lane, and the ticks. The axis extends from the oldest record to `now`.
 * @param {Api.HistoryRecord[]} records
 * @param {(record: Api.HistoryRecord) => string} labelLane
 * @param {number} now
 * @param {number | null} maxSeconds The greatest length of the axis. Longer records are cut off.
 */
export function layOutTimeline(records, labelLane, now, maxSeconds) {
  const times = records.flatMap(({ began, ended }) => [began, ended ?? began]).map(Date.parse);
  // The browser's clock may be behind the node's.
  const end = Math.max(now, ...times);
  const span = Math.min(Math.max(end - Math.min(...times), 2 * MINUTE_MS), (maxSeconds ?? Infinity) * 1000);
  const locate = (/** @type {number} */ time) => Math.max(0, 100 - (100 * (end - time)) / span);
  /** @type {Map<string, Mark[]>} */
  const lanes = new Map();
  for (const record of records) {
    const left = locate(Date.parse(record.began));
    const width = locate(record.ended ? Date.parse(record.ended) : end) - left;
    lanes.set(labelLane(record), [...(lanes.get(labelLane(record)) ?? []), { record, left, width }]);
  }
  const minStep = span / MAX_TICK_INTERVALS;
  const step = TICK_STEPS_MS.find((candidate) => candidate >= minStep) ?? Math.ceil(minStep / DAY_MS) * DAY_MS;
  const ticks = [];
  for (let time = Math.ceil((end - span) / step) * step; time <= end; time += step) {
    const date = new Date(time).toLocaleDateString("en", { month: "short", day: "numeric", timeZone: "UTC" });
    ticks.push({ left: locate(time), label: time % DAY_MS === 0 ? date : new Date(time).toISOString().slice(11, 16) });
  }
  return { lanes, ticks };
}
