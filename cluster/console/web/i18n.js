// Translates the user interface. Messages from the daemon remain in English.

/** @typedef {keyof typeof import("./locales/en.json")} TextKey */

export const LANGUAGES = { en: "English", de: "Deutsch" };

// All languages are loaded at once, because the node may be gone when another one is selected.
/** @type {Record<string, Record<string, string | undefined>>} */
const texts = Object.fromEntries(
  await Promise.all(Object.keys(LANGUAGES).map(async (name) => [name, await (await fetch(`/locales/${name}.json`)).json()])),
);

export function getLanguage() {
  const preferred = localStorage.getItem("language") ?? navigator.language.slice(0, 2);
  return Object.hasOwn(LANGUAGES, preferred) ? preferred : "en";
}

/**
 * Returns the text for `key`, with its `{name}` placeholders filled in.
 *
 * @param {TextKey} key
 * @param {Record<string, unknown>} values
 */
export const t = (key, values = {}) => translateCode("", key, values);

/**
 * Returns the text for a key that need not have one.
 * @param {string} key
 */
export const findText = (key) => texts[getLanguage()][key];

/**
 * Returns the text for a code or configuration key, which may come from a newer version. Without a
 * translation, the code itself is made readable.
 *
 * @param {string} prefix
 * @param {string} code
 * @param {Record<string, unknown>} values
 */
export function translateCode(prefix, code, values = {}) {
  const text = findText(prefix + code) ?? code.charAt(0).toUpperCase() + code.slice(1).replaceAll("_", " ");
  return text.replace(/\{(\w+)\}/g, (placeholder, name) => `${values[name] ?? placeholder}`);
}
