// Login, logout, and the long poll of the status.
import { ApiError, request } from "./api.js";
import { closeDialog, dialogButtons, isDialogOpen, openDialog } from "./dialog.js";
import { byId, h, refresh, setContent, sleep } from "./dom.js";
import { t } from "./i18n.js";
import { getHealth, sortBySeverity } from "./model.js";
import { createInitialState, isUnconfigured, state } from "./state.js";

const RETRY_MS = 1000;
const MAX_ANNOUNCEMENTS = 3;

/**
 * Logs in. Without credentials, resumes the session of this tab.
 * @param {Api.Operations["POST /login"]["input"]} [credentials]
 */
export async function logIn(credentials) {
  if (credentials) sessionStorage.setItem("token", (await request("POST /login", {}, credentials)).token);
  state.user = await request("GET /me");
  refresh();
  if (!isUnconfigured()) pollStatus(state.user);
}

/** Logs out on all nodes. The page forgets the token even if the request fails. */
export function logOut() {
  const revoked = request("POST /logout");
  history.replaceState(null, "", "/#/");
  forgetSession();
  revoked.catch((error) => {
    if (error instanceof ApiError && error.response.reason_code === "unauthenticated") return;
    openDialog(t("logout"), h("p", {}, t("not_revoked")), dialogButtons());
  });
}

function forgetSession() {
  sessionStorage.removeItem("token");
  Object.assign(state, createInitialState());
  setContent(byId("news"));
  setContent(byId("toast"));
  closeDialog();
  refresh();
}

addEventListener("sessionend", forgetSession);

// The page sends only requests that the role permits, so a refusal means that the role has changed.
addEventListener("rolechange", async () => {
  const { user } = state;
  const current = await request("GET /me").catch(() => null);
  if (user && current) user.role = current.role;
  refresh();
});

/**
 * Long-polls the status for as long as `user` is logged in.
 * @param {Api.CurrentUser} user
 */
async function pollStatus(user) {
  let after = 0;
  while (state.user === user) {
    const update = await request("GET /status", {}, { after }).catch(() => null);
    if (state.user !== user) return;
    state.isDisconnected = !update;
    if (update?.status) {
      if (state.status) announceChanges(state.status, update.status);
      after = update.number;
      state.status = update.status;
      // A virtual IP may have moved to another node.
      user.node = update.status.node;
    }
    refresh();
    if (!update) await sleep(RETRY_MS);
  }
}

/**
 * Announces changed health summaries to screen readers, most severe first.
 * @param {Api.Cluster} previous
 * @param {Api.Cluster} current
 */
function announceChanges(previous, current) {
  const identify = (/** @type {Api.Module} */ module) =>
    `${module.name} ${getHealth(module).code} ${module.nodes.map((member) => member.state)}`;
  const known = new Set(previous.modules.map(identify));
  const changed = sortBySeverity(current.modules).filter((module) => !known.has(identify(module)));
  if (changed.length === 0) return;
  const messages = changed.slice(0, MAX_ANNOUNCEMENTS).map(getHealth).map(({ level, situation }) => h("p", { lang: "en" }, `${level}: ${situation}`));
  const count = changed.length - messages.length;
  // Screen readers ignore live regions behind a modal dialog.
  const [active, inactive] = isDialogOpen() ? ["dialog-news", "news"] : ["news", "dialog-news"];
  setContent(byId(active), messages, count > 0 && t("more_changes", { count }));
  setContent(byId(inactive));
}
