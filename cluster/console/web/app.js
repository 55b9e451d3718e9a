// The entry point: the frame of the page, and the selection of the screen.
import { closeDialog, describeError } from "./dialog.js";
import { byId, h, keyedRegion, refresh, region, setContent } from "./dom.js";
import { getLanguage, t } from "./i18n.js";
import { getHealth } from "./model.js";
import { buildLink, readRoute, takeLinkToken } from "./router.js";
import { logIn, logOut } from "./session.js";
import { hasRole, isUnconfigured, state } from "./state.js";
import { clusterConfigScreen } from "./views/config.js";
import { historyScreen } from "./views/history.js";
import { loginScreen } from "./views/login.js";
import { moduleScreen } from "./views/module.js";
import { firstStartScreen, newModuleScreen } from "./views/new-module.js";
import { overviewScreen } from "./views/overview.js";
import { protectionProgress } from "./views/protect.js";
import { settingsScreen } from "./views/settings.js";
import { clusterSetupScreen } from "./views/setup.js";
import { icon, prose } from "./views/widgets.js";

function renderNavigation() {
  const { screen, name } = readRoute();
  /**
   * @param {string} target
   * @param {Parameters<typeof icon>[0]} symbol
   * @param {string} label
   */
  const link = (target, symbol, label) =>
    h("a", { id: `nav-${target}`, href: buildLink(target), "aria-current": screen === target && "page" }, icon(symbol), label);
  const moduleLink = (/** @type {Api.Module} */ module) => h("a",
    { id: `nav-module-${module.name}`, href: buildLink("module", module.name), "aria-current": screen === "module" && name === module.name && "page" },
    h("span", { class: `dot ${getHealth(module).level}`, role: "img", "aria-label": t(`level.${getHealth(module).level}`) }), module.name);
  const modules = state.status?.modules ?? [];
  return [
    h("nav", { "aria-label": t("cluster") },
      link("", "overview", t("overview")),
      link("history", "activity", t("history")),
      hasRole("admin") && [link("setup", "add", t("add_module")), link("config", "config", t("configuration"))],
      link("settings", "user", t("settings"))),
    modules.length > 0 && h("nav", { class: "modules", "aria-label": t("modules") }, h("p", {}, t("modules")), modules.map(moduleLink)),
  ];
}

function renderSidebar() {
  const { user } = state;
  document.body.classList.toggle("standalone", !user || isUnconfigured());
  return [
    h("div", { class: "brand" }, h("img", { src: "/logo.svg", alt: "" }), "understudy"),
    user && !isUnconfigured() && [
      renderNavigation(),
      h("div", { class: "account" }, h("span", {}, `${user.name} @ ${user.node}`), h("button", { id: "logout", onclick: logOut }, t("logout"))),
    ],
  ];
}

function renderConnectionWarning() {
  const { user, isDisconnected } = state;
  document.body.classList.toggle("stale", isDisconnected);
  if (!user || !isDisconnected) return null;
  if (isUnconfigured()) return h("p", { class: "callout critical" }, prose(t("setup_unreachable")));
  // If the page was loaded from a virtual IP, the node may be up and only the address gone.
  const local = user.consoles.find(({ url }) => url === `${location.origin}/`);
  const others = user.consoles.filter((other) => other !== local);
  return h("div", { class: state.isApplyingChange ? "callout warning" : "callout critical" },
    h("p", {}, h("strong", {}, t(state.isApplyingChange ? "daemon_restarting" : "node_unreachable", { node: local?.node ?? location.hostname })), others.map(({ node, url }) => [" ", h("a", { href: url }, node)])),
    h("p", {}, t("reload")));
}

function renderScreen() {
  const { screen, name, tab } = readRoute();
  document.documentElement.lang = getLanguage();
  state.isApplyingChange = false;
  queueMicrotask(() => {
    document.title = [state.user && document.querySelector("h1")?.textContent, "understudy"].filter(Boolean).join(" – ");
  });
  if (!state.user) return loginScreen();
  if (isUnconfigured()) return clusterSetupScreen(state.user);
  if (!state.status) return h("p", { class: "empty" }, t("waiting"));
  if (screen === "module") return moduleScreen(name, tab);
  if (screen === "history") return historyScreen();
  if (screen === "settings") return settingsScreen(state.user);
  if (screen === "config" && hasRole("admin")) return clusterConfigScreen();
  if (screen === "setup" && hasRole("admin") && tab === "protect") return protectionProgress(name);
  if (screen === "setup" && hasRole("admin")) return name ? firstStartScreen(name) : newModuleScreen();
  return overviewScreen(state.status.cluster);
}

/** @param {string} link */
const logInWithLink = (link) => logIn({ link }).catch((error) => {
  const problem = document.getElementById("problem");
  if (problem) setContent(problem, describeError(error));
});

addEventListener("hashchange", () => {
  const link = takeLinkToken();
  if (link) logInWithLink(link);
  closeDialog();
  refresh();
  byId("main").focus();
  scrollTo(0, 0);
});

const link = takeLinkToken();
// A session that cannot be resumed leads to the login form.
if (!link && sessionStorage.getItem("token")) await logIn().catch(() => {});
setContent(byId("sidebar"), region(renderSidebar));
setContent(byId("connection"), region(renderConnectionWarning));
setContent(byId("main"), keyedRegion(() => [readRoute(), getLanguage(), state.user?.name, state.user?.role, state.status !== null], renderScreen));
if (link) logInWithLink(link);
