// The first steps of the setup, which `understudy console` serves on a server without a cluster.
import { request } from "../api.js";
import { attempt, describeError, onSubmit } from "../dialog.js";
import { byId, h, keyedRegion, refresh, setContent, sleep } from "../dom.js";
import { t } from "../i18n.js";
import { state } from "../state.js";
import { copyable, facts, field, prose, setupHeading } from "./widgets.js";

const POLL_PAUSE_MS = 500;

/** @type {{ progress?: Api.SetupProgress, result?: Api.SetupComplete, error?: unknown }} */
const setup = {};

/** @param {Promise<Api.SetupProgress>} response */
async function advance(response) {
  setup.progress = await response;
  refresh();
  byId("main").focus();
}

/** @param {string} name */
function serverStep(name) {
  const create = onSubmit(({ name, node, addresses, tiebreaker }) =>
    advance(request("POST /setup/init", {}, { name, node, addresses: addresses.split(/[ ,]+/), tiebreaker: Boolean(tiebreaker) })));
  const join = onSubmit(({ to, code, node }) => advance(request("POST /setup/join", {}, { to, code, node })));
  return [
    setupHeading("server"),
    h("div", { class: "columns" },
      h("form", { class: "card", "aria-label": t("is_first"), onsubmit: create },
        h("h2", {}, t("is_first")),
        field(t("cluster_name"), { name: "name" }),
        field(t("local_name"), { name: "node", id: "first-name", value: name }),
        field(t("local_addresses"), { name: "addresses", value: location.hostname.replace(/[[\]]/g, "") }),
        h("label", { class: "row" }, h("input", { type: "checkbox", name: "tiebreaker" }), t("use_gateway")),
        h("button", { class: "primary" }, t("init"))),
      h("form", { class: "card", "aria-label": t("is_invited"), onsubmit: join },
        h("h2", {}, t("is_invited")),
        field(t("first_address"), { name: "to" }),
        field(t("code"), { name: "code", inputmode: "numeric" }),
        field(t("local_name"), { name: "node", value: name }),
        h("button", { class: "primary" }, t("join")))),
  ];
}

/** @param {Api.SetupProgress} progress */
function invitationStep({ step, invitation, error, tiebreaker }) {
  const risk = tiebreaker ? t("has_tiebreaker", { address: tiebreaker }) : t("no_witness");
  const isForNode = step === "other" || invitation?.witness === false;
  /** @type {(witness: boolean, label: string, isPrimary: boolean) => Node} */
  const inviteButton = (witness, label, isPrimary) => h("button", {
    id: witness ? "invite-witness" : "invite-node",
    class: isPrimary && "primary",
    onclick: () => attempt(() => advance(request("POST /setup/invite", {}, { witness }))),
  }, label);
  return [
    setupHeading(isForNode ? "other" : "witness"),
    h("p", { class: step === "other" ? "callout ok" : "callout" }, step === "other" ? t("has_witness") : risk),
    invitation && h("section", { class: "card invitation" },
      h("p", {}, prose(t(isForNode ? "on_other" : "on_witness"))),
      facts([t("first_address"), copyable(invitation.to)], [t("code"), copyable(invitation.code, { id: "code" })]),
      h("p", { class: "quiet" }, prose(t("invited", invitation)))),
    error && h("p", { class: "callout warning", role: "alert" }, error),
    h("div", { class: "row" },
      step === "witness" && !invitation?.witness && inviteButton(true, t("invite_witness"), !invitation),
      invitation?.witness !== false && inviteButton(false, t(isForNode ? "invite_other" : "without_witness"), isForNode)),
  ];
}

/**
 * The daemon uses a different certificate. Browsers prompt for a certificate only on a page load,
 * so the link must change more than the fragment.
 * @param {Api.SetupComplete} result
 */
const handOverStep = ({ link, at_boot }) => [
  h("h1", {}, t(link ? "is_node" : "is_witness")),
  setup.progress?.warning && h("p", { class: "callout warning", role: "alert" }, prose(setup.progress.warning)),
  !at_boot && h("p", { class: "callout warning" }, prose(t("not_at_boot"))),
  link && h("section", { class: "card" },
    h("p", {}, t("warns_again")),
    h("p", {}, copyable(link.fingerprint)),
    h("button", { class: "primary", onclick: () => location.assign(link.url.replace("#", "?setup#")) }, t("continue"))),
];

/**
 * Polls the progress until the cluster is complete, and then starts the daemon.
 * @param {Api.CurrentUser} user
 */
async function pollProgress(user) {
  while (state.user === user && setup.progress?.step !== "start") {
    const previous = setup.progress;
    const progress = await request("GET /setup").catch(() => null);
    // The response to a command may have updated the progress in the meantime.
    if (progress && setup.progress === previous) setup.progress = progress;
    if (previous?.step === "witness" && progress?.step === "other") setContent(byId("news"), t("has_witness"));
    state.isDisconnected = state.user === user && !progress;
    refresh();
    await sleep(POLL_PAUSE_MS);
  }
  if (state.user !== user) return;
  try {
    setup.result = await request("POST /setup/start");
  } catch (error) {
    setup.error = error;
    state.isDisconnected = state.user === user;
  }
  refresh();
  byId("main").focus();
}

/** @param {Api.CurrentUser} user */
export function clusterSetupScreen(user) {
  pollProgress(user);
  return keyedRegion(() => setup, ({ progress, result, error }) => {
    if (result) return handOverStep(result);
    if (error) return describeError(error);
    if (!progress || progress.step === "start") return h("p", { class: "empty" }, t("waiting"));
    return progress.step === "server" ? serverStep(user.node) : invitationStep(progress);
  });
}
