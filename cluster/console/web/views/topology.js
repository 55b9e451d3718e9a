// The diagram of the nodes, the networks between them, and the quorum.
import { previewNodeMaintenance } from "../commands.js";
import { h } from "../dom.js";
import { t, translateCode } from "../i18n.js";
import { isNodeInMaintenance, rateQuorum, rateQuorumLink, rateReplication } from "../model.js";
import { hasRole, state } from "../state.js";
import { badge, copyable, icon } from "./widgets.js";

/**
 * @param {import("../model.js").Tone} tone
 * @param {string} text
 */
const link = (tone, text) => h("div", { class: `link ${tone}` }, h("span", {}, text));

/** @param {Api.Network} network */
const networkLink = ({ network, state: linkState }) =>
  link(linkState === "up" ? "ok" : "critical", `${t("network", { number: network + 1 })}: ${translateCode("link.", linkState)}`);

/**
 * @param {Api.Cluster} status
 * @param {Api.Node} node
 */
function nodeBox(status, { node, reachable, version, networks }) {
  const isInMaintenance = isNodeInMaintenance(status, node);
  const url = state.user?.consoles.find((other) => other.node === node)?.url;
  const hasModules = status.modules.some((module) => module.nodes.some((member) => member.node === node));
  const toggleMaintenance = () => previewNodeMaintenance(node, !isInMaintenance);
  return h("section", { class: reachable ? "node" : "node lost", id: `node-${node}` },
    h("header", {}, icon("server"), h("h2", { id: `node-name-${node}` }, node),
      !reachable ? badge("critical", t("unreachable")) : isInMaintenance ? badge("warning", t("maintenance")) : badge("ok", t("online"))),
    h("div", { class: "row" },
      h("p", { class: "quiet" }, url && copyable(new URL(url).hostname), version && ` ${t("version", { version })}`),
      // The status reports the maintenance of a node only through its modules.
      reachable && hasModules && hasRole("operator") && !state.isDisconnected && h("button",
        { id: `maintenance-${node}`, "aria-describedby": `node-name-${node}`, onclick: toggleMaintenance },
        t(isInMaintenance ? "command.maintenance_off" : "command.maintenance_on"))),
    status.nodes.length !== 2 && networks.map(networkLink));
}

/**
 * Summarises the replication links of all mirrors.
 * @param {Api.Cluster} status
 */
function replicationLink(status) {
  const links = status.modules.filter(({ kind }) => kind === "mirror").map(rateReplication);
  const worst = links.find(({ tone }) => tone === "warning") ?? links.find(({ tone }) => tone === "ok") ?? links[0];
  return worst && link(worst.tone, `${t("replication")}: ${t(worst.label)}`);
}

/** @param {Api.Cluster} status */
function quorumBox(status) {
  if (status.quorum.kind === "none") return h("p", { class: "quiet center" }, t("no_quorum"));
  const { tone, label } = rateQuorum(status);
  const lines = status.nodes.map((node) => {
    const linkState = rateQuorumLink(status, node);
    const lineTone = linkState === "up" ? "ok" : linkState === "down" ? "warning" : "neutral";
    return status.nodes.length === 2 && h("div", { class: `quorum-link ${lineTone}` }, badge(lineTone, `${node.node}: ${t(`link.${linkState}`)}`));
  });
  return h("div", { class: `quorum ${tone}` },
    lines[0],
    h("section", { class: "node" }, h("header", {}, icon("witness"), h("h2", {}, translateCode("quorum.", status.quorum.kind)), badge(tone, t(label)))),
    lines[1]);
}

/** @param {Api.Cluster} status */
export function topology(status) {
  const boxes = status.nodes.map((node) => nodeBox(status, node));
  const links = h("div", { class: "links" }, status.nodes.flatMap(({ networks }) => networks.map(networkLink)), replicationLink(status));
  return h("div", { class: "topology" },
    boxes.length === 2 ? h("div", { class: "pair" }, boxes[0], links, boxes[1]) : h("div", { class: "columns" }, boxes),
    quorumBox(status));
}
