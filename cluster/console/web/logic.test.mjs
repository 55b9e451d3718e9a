// Tests of the modules that need no browser. `tests/lint web` runs them.
import assert from "node:assert/strict";
import test from "node:test";
import { formatTime } from "./format.js";
import { findNodeInMaintenance, isValidCommand, rateMember, rateQuorumLink, rateReplication } from "./model.js";
import { groupEvents } from "./tasks.js";

const member = (state, fields) => ({ node: state, state, reachable: true, readiness: "ready", data: "uptodate", ...fields });
const listCommands = (...nodes) =>
  ["start", "stop", "restart", "swap", "promote", "reset"].filter((verb) => isValidCommand({ kind: "mirror", nodes }, verb)).join(" ");

test("only valid commands are offered", () => {
  assert.equal(listCommands(member("PRIM"), member("SECOND")), "stop restart swap");
  assert.equal(listCommands(member("PRIM"), member("SECOND", { reachable: false })), "stop restart");
  assert.equal(listCommands(member("PRIM"), member("SECOND", { health: { level: "suspect" } })), "stop restart");
  assert.equal(listCommands(member("ALONE"), member("SECOND", { readiness: "transient" })), "stop restart");
  assert.equal(listCommands(member("PRIM", { reachable: false }), member("SECOND")), "stop promote");
  assert.equal(listCommands(member("PRIM", { maintenance: true }), member("SECOND")), "stop");
  assert.equal(listCommands(member("STOP"), member("STOP")), "start");
  assert.equal(listCommands(member("ALONE"), member("STOP")), "start stop restart");
  assert.equal(listCommands(member("ALONE"), member("STOP", { node_maintenance: true })), "stop restart");
});

test("promotion is not offered while a node is serving or starting", () => {
  const isOffered = (code, reachable) =>
    isValidCommand({ kind: "mirror", nodes: [member("WAIT", { reachable }), member("WAIT")], summary: { code } }, "promote");
  assert.equal(isOffered("daemon_unreachable", false), false);
  assert.equal(isOffered("moving", true), false);
  assert.equal(isOffered("moving", false), true);
});

test("the link is in sync whenever both engines are connected and current", () => {
  const rate = (...nodes) => rateReplication({ kind: "mirror", nodes: nodes.map((one) => ({ session: true, ...one })) }).label;
  assert.equal(rate(member("PRIM"), member("SECOND", { readiness: "not_ready" })), "synced");
  assert.equal(rate(member("PRIM", { reachable: false }), member("SECOND")), "synced");
  assert.equal(rate(member("ALONE"), member("SECOND", { data: "inconsistent" })), "resync");
  assert.equal(rate(member("ALONE", { session: false }), member("SECOND")), "disconnected");
});

test("maintenance ends first on the node with the newest data", () => {
  const nodes = ["outdated", "uptodate"].map((data) => member("STOP", { node: data, data, node_maintenance: true }));
  assert.equal(findNodeInMaintenance({ nodes }), "uptodate");
});

test("a primary without a secondary is a warning", () => {
  assert.deepEqual([member("PRIM"), member("ALONE")].map(rateMember), ["ok", "warning"]);
});

test("a node's line to the quorum is up only on evidence", () => {
  const rate = ({ reachable = true, responds = true, state = "SECOND", conditions = [] }) => {
    const nodes = [member("PRIM"), member(state, { reachable })];
    const status = { node: "PRIM", quorum: { reachable: responds }, conditions, modules: [{ nodes, can_fail_over: {} }] };
    return nodes.map((node) => rateQuorumLink(status, node)).join(" ");
  };
  assert.equal(rate({}), "up up");
  assert.equal(rate({ reachable: false }), "up unknown");
  assert.equal(rate({ state: "STOP" }), "up unknown");
  assert.equal(rate({ conditions: [{ code: "quorum_unreachable" }] }), "up down");
  assert.equal(rate({ responds: false }), "down unknown");
  assert.equal(rate({ responds: null }), "unknown unknown");
});

const SWITCHOVER = [
  "a PRIM swap", "a PRIM quiescing", "a WAIT offered", "b WAIT promoting", "b ALONE starting_application", "b ALONE alone",
  "a SECOND joining", "b PRIM in_sync", "a SECOND in_sync",
];

function summarize(lines, now = 0) {
  const events = lines.map((line) => line.split(" ")).map(([node, state, reason_code]) =>
    ({ module: "db", kind: state ? "state" : "check", node, state, reason_code, time: new Date(0).toISOString() }));
  return groupEvents(events, now).map((item) => (item.events ? `${item.state} ${item.step} ${item.target}` : item.reason_code));
}

test("a switchover is one task", () => {
  assert.deepEqual(summarize([...SWITCHOVER, "b PRIM restart"]), ["restart", "done 4 b"]);
  assert.deepEqual(summarize(SWITCHOVER.slice(0, 5)), ["running 3 b"]);
  assert.deepEqual(summarize([...SWITCHOVER, "b  check_passed"]), ["done 4 b"]);
});

test("a task hides no later failover if the events of one node are missing", () => {
  const local = SWITCHOVER.filter((line) => line.startsWith("a "));
  assert.deepEqual(summarize([...local, "a WAIT awaiting_grant"]), ["awaiting_grant", "done 2 undefined"]);
  assert.deepEqual(summarize([...local.slice(0, 3), "a WAIT promoting", "a ALONE alone"]), ["alone", "incomplete 2 undefined"]);
});

test("a switchover that fails or stalls is never shown as done", () => {
  const aborted = [...SWITCHOVER.slice(0, 3), "a WAIT handover_aborted", "a PRIM in_sync", "b SECOND in_sync"];
  assert.deepEqual(summarize(aborted), ["in_sync", "in_sync", "incomplete 2 undefined"]);
  assert.deepEqual(summarize(SWITCHOVER.slice(0, 6), 3600 * 1000), ["incomplete 4 b"]);
  assert.deepEqual(summarize([...SWITCHOVER.slice(0, 6), "b  check_failed"]), ["check_failed", "running 4 b"]);
});

test("a handover for maintenance is one task", () => {
  const handover = ["a PRIM handing_over", ...SWITCHOVER.slice(1, 3), "a STOP stopped", ...SWITCHOVER.slice(3, 6)];
  assert.deepEqual(summarize(handover), ["done 4 b"]);
  assert.deepEqual(summarize(handover.slice(0, 6), 60 * 1000), ["running 3 b"]);
  assert.deepEqual(summarize(handover.slice(0, 4), 60 * 1000), ["incomplete 2 undefined"]);
  assert.deepEqual(summarize([...handover.slice(0, 6), "b ALONE start_failed"]), ["incomplete 3 b"]);
});

test("times have the format of the daemon's messages", () => {
  assert.equal(formatTime("2020-01-02T04:04:05.678+01:00"), "2020-01-02 03:04:05 UTC");
});
