// The distribution of a farm's clients.
import { request } from "../api.js";
import { dialogButtons, onSubmit, openDialog } from "../dialog.js";
import { h } from "../dom.js";
import { t } from "../i18n.js";
import { commandButton } from "./summary.js";
import { card, field } from "./widgets.js";

/** @param {string} module */
function findServer(module) {
  const describe = (/** @type {Api.ClientAssignment} */ { protocol, port, last_port, server }) =>
    h("li", {}, `${protocol} ${port}${last_port ? `-${last_port}` : ""}: ${server ?? t("no_server")}`);
  const submit = onSubmit(async ({ client }) => {
    const { rules } = await request("GET /modules/{module}/lookup", { module }, { client });
    openDialog(client, h("ul", {}, rules.map(describe)), dialogButtons());
  });
  openDialog(t("find_server"),
    h("form", { onsubmit: submit }, field(t("client"), { name: "client" }), dialogButtons(h("button", { class: "primary" }, t("find")))));
}

/** @param {Api.Module} module */
export function farmShares(module) {
  const servers = module.farm?.map?.servers ?? [];
  const row = (/** @type {Api.ServerStatus} */ { name, drained, serving, share }) => h("li", {},
    h("span", {}, `${name}: ${t(drained ? "drained" : serving ? "serves" : "idle")}, ${Math.round(share * 100)} %`),
    h("progress", { value: share.toFixed(2), "aria-label": name }),
    module.nodes.some(({ node, reachable }) => node === name && reachable) &&
      commandButton(module, "drain", { id: `drain-${name}`, input: { node: name, on: !drained } }));
  return servers.length > 0 && card(t("shares"),
    h("ul", { class: "rows" }, servers.map(row)),
    h("button", { id: "lookup", onclick: () => findServer(module.name) }, t("find_server")));
}
