// Groups the events of a switchover into one task.

/**
 * @typedef {object} Task
 * @property {Api.Entry} start The event with which the previous primary began the switchover.
 * @property {Api.Entry[]} events
 * @property {"running" | "done" | "incomplete"} state
 * @property {number} step The index of the current step in `SWITCHOVER_STEPS`.
 * @property {string} [target] The new primary, once it is known.
 */

/** The reason code with which each step begins. */
export const SWITCHOVER_STEPS = ["swap", "quiescing", "offered", "starting_application", "alone"];

/** The reason code of a switchover after which the previous primary stays stopped, as for maintenance. */
const HANDOVER = "handing_over";

/** The reason codes which show that a switchover has left its normal course. */
const INTERRUPTIONS = [
  "application_failed", "exhausted", "fenced", "gave_up", "handing_back", "handover_aborted", "suspended", "returning",
  "start_failed", "starting", "stopped",
];

/** The time without an event after which a task no longer counts as running. */
const MAX_SILENCE_MS = 15 * 60 * 1000;

/** The same, once the previous primary has stopped and its peer has logged nothing. */
const MAX_TAKEOVER_DELAY_MS = 30 * 1000;

/** The time after a task in which the first results of the checks still belong to it. */
const CHECK_DELAY_MS = 15 * 1000;

/**
 * @param {Task} task
 * @param {number} time
 */
const measureSilence = (task, time) => time - Date.parse(task.events[task.events.length - 1].time);

/**
 * The events of a node that is unreachable now are missing.
 * @param {Task} task
 */
const hasTargetEvents = ({ start, events }) => events.some(({ node }) => node !== start.node);

/** @param {Task} task */
const hasSourceStopped = ({ start, events }) => events.some(({ node, reason_code }) => node === start.node && reason_code === "stopped");

/**
 * @param {Task} task
 * @param {number} time
 */
const isExpired = (task, time) =>
  measureSilence(task, time) > (hasSourceStopped(task) && !hasTargetEvents(task) ? MAX_TAKEOVER_DELAY_MS : MAX_SILENCE_MS);

/**
 * Adds an event to a running task.
 * @param {Task} task
 * @param {Api.Entry} event
 */
function advance(task, event) {
  task.events.push(event);
  if (event.kind !== "state") return;
  task.step = Math.max(task.step, SWITCHOVER_STEPS.indexOf(event.reason_code));
  if (event.node !== task.start.node && event.reason_code === "starting_application") task.target = event.node;
  // The nodes report the end in either order.
  const hasSettled = (/** @type {string} */ role) => task.events.some((other) =>
    other.state === role && other.reason_code === "in_sync" && (other.node === task.start.node) === (role === "SECOND"));
  const isHandover = task.start.reason_code === HANDOVER;
  const isDone = isHandover
    ? hasSourceStopped(task) && task.events.some(({ node, reason_code }) => node === task.target && reason_code === "alone")
    : hasSettled("SECOND") && (hasSettled("PRIM") || !hasTargetEvents(task));
  const isOnSource = event.node === task.start.node;
  const isReversed = isOnSource && event.reason_code === "promoting";
  const isExpectedStop = isHandover && isOnSource && event.reason_code === "stopped";
  if (isDone) task.state = "done";
  else if (isReversed || (INTERRUPTIONS.includes(event.reason_code) && !isExpectedStop)) task.state = "incomplete";
}

/**
 * Returns the tasks and the remaining events, newest first.
 * @param {Api.Entry[]} events Oldest first.
 * @param {number} now
 */
export function groupEvents(events, now) {
  /** @type {(Task | Api.Entry)[]} */
  const items = [];
  /** @type {Map<string, Task>} */
  const latestTasks = new Map();
  for (const event of events) {
    const task = latestTasks.get(event.module);
    const isStart = event.kind === "state" && ["swap", "failback", HANDOVER].includes(event.reason_code);
    if (task?.state === "running" && (isStart || isExpired(task, Date.parse(event.time)))) task.state = "incomplete";
    // Failures and notices stay visible.
    const hasPassed = event.reason_code === "check_passed";
    const isRoutine = hasPassed || ["state", "application", "output"].includes(event.kind);
    if (isStart) {
      /** @type {Task} */
      const started = { start: event, events: [event], state: "running", step: 0 };
      latestTasks.set(event.module, started);
      items.push(started);
    } else if (task?.state === "running" && isRoutine) advance(task, event);
    else if (task?.state === "done" && hasPassed && measureSilence(task, Date.parse(event.time)) < CHECK_DELAY_MS) task.events.push(event);
    else {
      items.push(event);
      if (task?.state !== "running") latestTasks.delete(event.module);
    }
  }
  for (const task of latestTasks.values()) {
    if (task.state === "running" && isExpired(task, now)) task.state = "incomplete";
  }
  return items.reverse();
}
