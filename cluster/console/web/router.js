// Maps the fragment of the URL to a screen: #/SCREEN/MODULE/TAB.

export function readRoute() {
  const [screen = "", name = "", tab = ""] = location.hash.replace(/^#\/?/, "").split("/");
  try {
    return { screen, name: decodeURIComponent(name), tab };
  } catch {
    return { screen: "", name: "", tab: "" };
  }
}

/** @param {string[]} parts */
export const buildLink = (...parts) => `#/${parts.filter(Boolean).map(encodeURIComponent).join("/")}`;

/** Returns the token of a one-time login link, and removes it from the URL immediately. */
export function takeLinkToken() {
  const token = location.hash.match(/^#([0-9a-f]{64})$/)?.[1];
  if (token) history.replaceState(null, "", location.search === "?setup" ? "/#/setup" : "/#/");
  return token;
}
