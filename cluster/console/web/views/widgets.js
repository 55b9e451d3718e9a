// The small elements that several views use.
import { h, svg } from "../dom.js";
import { formatSize, formatTime } from "../format.js";
import { getLanguage, t, translateCode } from "../i18n.js";
import { rateMember } from "../model.js";
import { readRoute } from "../router.js";
import { state } from "../state.js";

/** @typedef {import("../dom.js").Content} Content */
/** @typedef {import("../dom.js").Attributes} Attributes */

const COPIED_MS = 1500;

/** The outline of each icon, on a grid of 20 by 20. */
const ICONS = {
  activity: "M2 10h4l2-6 4 12 2-6h4",
  add: "M10 4v12M4 10h12",
  config: "M3 6h14M3 14h14M7 3v6M13 11v6",
  copy: "M7 7h10v10H7zM13 7V3H3v10h4",
  overview: "M3 3h6v6H3zM11 3h6v6h-6zM3 11h6v6H3zM11 11h6v6h-6z",
  server: "M3 3h14v6H3zM3 11h14v6H3zM6 6h1M6 14h1",
  user: "M7 6a3 3 0 1 0 6 0a3 3 0 1 0-6 0M4 17c0-6 12-6 12 0",
  witness: "M2 10c4-7 12-7 16 0c-4 7-12 7-16 0zM8 10a2 2 0 1 0 4 0a2 2 0 1 0-4 0",
};

/** @param {keyof typeof ICONS} name */
export const icon = (name) => svg("svg", { class: "icon", viewBox: "0 0 20 20", "aria-hidden": "true" }, svg("path", { d: ICONS[name] }));

/**
 * @param {import("../model.js").Tone} tone
 * @param {string} text
 */
export const badge = (tone, text) => h("span", { class: `badge ${tone}` }, text);

/** @param {Api.Level} level */
export const levelBadge = (level) => (state.isDisconnected ? badge("neutral", t("last_known")) : badge(level, t(`level.${level}`)));

/** @param {Api.ModuleOnNode} member */
export const stateBadge = (member) => badge(rateMember(member), member.reachable ? translateCode("state.", member.state) : t("unreachable"));

/**
 * Shows `text` as code, with a button that copies it.
 * @param {string} text
 * @param {Attributes} attributes
 */
export function copyable(text, attributes = {}) {
  const copy = async () => {
    await navigator.clipboard.writeText(text);
    button.dataset.result = t("copied");
    setTimeout(() => delete button.dataset.result, COPIED_MS);
  };
  const button = h("button", { type: "button", class: "copy", title: t("copy"), "aria-label": `${t("copy")}: ${text}`, onclick: copy }, icon("copy"));
  return h("span", { class: "copyable" }, h("code", attributes, text), button);
}

/**
 * Shows the parts of `text` between backticks as code. Commands get a copy button.
 * @param {string} text
 */
export const prose = (text) =>
  text.split("`").map((part, index) => (index % 2 === 0 ? part : part.startsWith("understudy ") ? copyable(part) : h("code", {}, part)));

/**
 * Shows a time in UTC. Its tooltip has the local time.
 * @param {string} value
 */
export const time = (value) => h("time", { datetime: value, title: new Date(value).toLocaleString(getLanguage()) }, formatTime(value));

/**
 * @param {Content} title
 * @param {Content[]} content
 */
export const card = (title, ...content) => h("section", { class: "card" }, h("h2", {}, title), content);

/**
 * Shows labelled values. Rows that are false are omitted.
 * @param {([string, Content] | false)[]} rows
 */
export const facts = (...rows) => h("dl", {}, rows.map((row) => row && [h("dt", {}, row[0]), h("dd", {}, row[1])]));

/**
 * Shows a table, which becomes a list of labelled values on a narrow screen.
 * @param {string[]} headings
 * @param {Content[][]} rows
 */
export const table = (headings, rows) => h("table", {},
  h("thead", {}, h("tr", {}, headings.map((heading) => (heading ? h("th", { scope: "col" }, heading) : h("td"))))),
  h("tbody", {}, rows.map((row) => h("tr", {}, row.map((cell, index) => h("td", { "data-label": headings[index] || null }, h("div", {}, cell)))))));

/**
 * @param {number} freeBytes
 * @param {number} totalBytes
 * @param {boolean} isCompact Omits the total from the label.
 */
export function spaceGauge(freeBytes, totalBytes, isCompact = false) {
  const text = t("free_of", { free: formatSize(freeBytes), total: formatSize(totalBytes) });
  // Whole percentages keep the markup stable while the application writes.
  const usedPercent = Math.round(100 - (100 * freeBytes) / (totalBytes || 1));
  return h("div", { class: "gauge" }, h("progress", { class: usedPercent >= 90 && "warning", max: 100, value: usedPercent, "aria-label": text }),
    h("span", {}, isCompact ? formatSize(freeBytes) : text));
}

/**
 * @param {string} label
 * @param {Attributes} attributes
 * @param {Content} [hint]
 */
export const field = (label, attributes, hint) => h("label", {}, label,
  h("input", { required: true, autocomplete: "off", autocapitalize: "off", spellcheck: "false", ...attributes }), hint && h("small", {}, hint));

/**
 * @param {string} label
 * @param {Attributes} attributes
 * @param {string[][]} options The value and the text of each option.
 * @param {string} [selected]
 */
export const selectField = (label, attributes, options, selected) => h("label", {}, label,
  h("select", attributes, options.map(([value, text]) => h("option", { value, selected: value === selected }, text))));

/** @param {Api.NewestFile[]} files */
export const newestFiles = (files = []) => files.length > 0 && [
  h("p", { class: "quiet" }, t("newest")),
  h("ul", { class: "files" }, files.map((file) =>
    h("li", {}, h("code", {}, h("bdi", {}, file.name)), h("div", { class: "quiet" }, formatSize(file.bytes), ", ", time(file.time))))),
];

/**
 * Returns the heading of a setup step, and the list of the steps.
 * @param {string} current A step, or "done" after the last one.
 */
export function setupHeading(current) {
  // A further application is not part of the cluster's setup.
  const hasOtherModules = state.status?.modules.some(({ name }) => name !== readRoute().name);
  const steps = [...(hasOtherModules ? [] : ["server", "witness", "other"]), "module", "side", "proof"];
  const position = [...steps, "done"].indexOf(current);
  return [
    h("h1", {}, `${t("setup")}: ${translateCode("step.", current)}`),
    h("ol", { class: "steps" }, steps.map((step, index) =>
      h("li", { class: index < position && "passed", "aria-current": index === position && "step" }, translateCode("step.", step)))),
  ];
}
