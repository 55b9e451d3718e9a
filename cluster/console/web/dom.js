// Creates elements, and replaces the regions of the page whose content has changed. Strings always
// become text nodes, so no response is ever interpreted as markup.

/** @typedef {Node | string | false | null | undefined | ContentList} Content */
/** @typedef {Array<Content>} ContentList */
/** @typedef {Record<string, string | number | boolean | null | undefined | ((event: any) => unknown)>} Attributes */

/** The longest time for which a pressed button delays the refresh, so that it does not move. */
const MAX_PRESS_PAUSE_MS = 3000;

/**
 * @param {Content} content
 * @returns {(Node | string)[]}
 */
const flatten = (content) => (Array.isArray(content) ? content.flatMap(flatten) : content ? [content] : []);

/**
 * @template {Element} T
 * @param {T} element
 * @param {Attributes} attributes
 * @param {Content} content
 */
function initialize(element, attributes, content) {
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === "function") element.addEventListener(name.replace(/^on/, ""), value);
    else if (value !== false && value != null) element.setAttribute(name, value === true ? "" : `${value}`);
  }
  element.append(...flatten(content));
  return element;
}

/**
 * Creates an element. Attributes that are false or null are omitted, and functions are listeners.
 *
 * @template {keyof HTMLElementTagNameMap} Name
 * @param {Name} name
 * @param {Attributes} attributes
 * @param {ContentList} content
 */
export const h = (name, attributes = {}, ...content) => initialize(document.createElement(name), attributes, content);

/**
 * Like `h`, for SVG.
 *
 * @param {keyof SVGElementTagNameMap} name
 * @param {Attributes} attributes
 * @param {ContentList} content
 */
export const svg = (name, attributes, ...content) =>
  initialize(document.createElementNS("http://www.w3.org/2000/svg", name), attributes, content);

/**
 * Returns an element that is known to exist.
 * @param {string} id
 */
export const byId = (id) => /** @type {HTMLElement} */ (document.getElementById(id));

/**
 * @param {Element} parent
 * @param {ContentList} content
 */
export const setContent = (parent, ...content) => parent.replaceChildren(...flatten(content));

/** @type {WeakMap<Element, () => void>} */
const updaters = new WeakMap();

/**
 * Creates a region that `refresh` replaces as a whole whenever its markup changes. Its listeners
 * may be those of an earlier call of `render`, so they must look up the current state themselves.
 *
 * @param {() => Content} render
 */
export function region(render) {
  const element = h("div", { class: "region" });
  let markup = "";
  const update = () => {
    const next = h("div", {}, render());
    if (next.innerHTML === markup) return;
    markup = next.innerHTML;
    const expanded = [...element.querySelectorAll("details[open][id]")].map(({ id }) => id);
    for (const details of next.querySelectorAll("details")) details.open ||= expanded.includes(details.id);
    element.replaceChildren(...next.childNodes);
  };
  updaters.set(element, update);
  update();
  return element;
}

/**
 * Creates a region that is replaced only when the JSON form of its key changes. It may contain
 * forms and other regions.
 *
 * @template Key
 * @param {() => Key} computeKey
 * @param {(key: Key) => Content} render
 */
export function keyedRegion(computeKey, render) {
  const element = h("div", { class: "region" });
  /** @type {string | null} */
  let current = null;
  const update = () => {
    const key = computeKey();
    if (JSON.stringify(key) === current) return;
    current = JSON.stringify(key);
    setContent(element, render(key));
  };
  updaters.set(element, update);
  update();
  return element;
}

/** The timer that ends the pause for a pressed button, or 0. */
let pauseTimer = 0;

/** Updates all regions. If the focused element is replaced, its successor gets the focus. */
export function refresh() {
  if (pauseTimer) return;
  const focused = document.activeElement;
  for (const element of document.querySelectorAll(".region")) {
    if (element.isConnected) updaters.get(element)?.();
  }
  if (focused && !focused.isConnected) restoreFocus(focused);
}

/**
 * Focuses an element or, if it has been replaced, the one with the same ID or the same markup.
 * @param {Element} previous
 */
export function restoreFocus(previous) {
  const controls = [...document.querySelectorAll("a, button, input, select, summary")];
  const successor = controls.find((one) => one === previous) ?? document.getElementById(previous.id) ?? controls.find((one) => one.isEqualNode(previous));
  (successor instanceof HTMLElement ? successor : byId("main")).focus({ preventScroll: true });
}

/** @param {number} milliseconds */
function pauseRefresh(milliseconds) {
  clearTimeout(pauseTimer);
  pauseTimer = setTimeout(() => {
    pauseTimer = 0;
    refresh();
  }, milliseconds);
}

addEventListener("pointerdown", ({ target }) => {
  if (target instanceof Element && target.closest("a, button, summary, .mark")) pauseRefresh(MAX_PRESS_PAUSE_MS);
});
for (const name of ["click", "auxclick", "contextmenu", "pointercancel"]) addEventListener(name, () => pauseTimer && pauseRefresh(0));

/** @param {number} milliseconds */
export const sleep = (milliseconds) => new Promise((resolve) => setTimeout(resolve, milliseconds));

/**
 * Runs `load` now and after each pause, for as long as `content` is part of the page. A failure
 * leaves the previous data in place; the status poll reports a node that does not respond.
 *
 * @param {number} pauseMilliseconds
 * @param {() => Promise<unknown>} load
 * @param {Content} content
 */
export function withPolling(pauseMilliseconds, load, content) {
  const element = h("div", { class: "region" }, content);
  queueMicrotask(async () => {
    while (element.isConnected) {
      if (!document.hidden) await load().then(refresh, () => {});
      await sleep(pauseMilliseconds);
    }
  });
  return element;
}
