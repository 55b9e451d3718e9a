// The state that all views share.

/**
 * The details of a module that are not part of the status.
 * @typedef {object} ModuleDetails
 * @property {Api.History} [history]
 * @property {Api.Lag | null} [lag]
 * @property {Api.Volume[]} [volumes]
 * @property {Api.ConflictCopyInfo[]} [conflictCopies] The copies with their newest files.
 */

export function createInitialState() {
  return {
    /** @type {Api.CurrentUser | null} */
    user: null,
    /** @type {Api.Cluster | null} */
    status: null,
    /** True while the node that served the page does not respond, so that the status is stale. */
    isDisconnected: false,
    /** True while a configuration change that may restart the daemon is known to be running. */
    isApplyingChange: false,
    /** @type {Map<string, ModuleDetails>} */
    details: new Map(),
  };
}

export const state = createInitialState();

/** @param {Api.Role} role */
export function hasRole(role) {
  const roles = ["viewer", "operator", "admin"];
  return state.user !== null && roles.indexOf(state.user.role) >= roles.indexOf(role);
}

/** Returns true on a server that has no cluster yet. */
export const isUnconfigured = () => state.user?.consoles.length === 0;

/** @param {string} name */
export const findModule = (name) => state.status?.modules.find((module) => module.name === name);

/** @param {string} name */
export function getDetails(name) {
  const details = state.details.get(name) ?? {};
  state.details.set(name, details);
  return details;
}

/**
 * Returns the conditions of one module.
 * @param {string} name
 */
export const listConditions = (name) => (state.status?.conditions ?? []).filter(({ module }) => module === name);
