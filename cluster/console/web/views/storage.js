// A mirror's file systems, volumes, backups and conflict copies.
import { request } from "../api.js";
import { confirmAction, showToast } from "../dialog.js";
import { h, withPolling } from "../dom.js";
import { formatSize, formatTime } from "../format.js";
import { t } from "../i18n.js";
import { findBackupStatus } from "../model.js";
import { buildLink } from "../router.js";
import { findModule, getDetails, hasRole, state } from "../state.js";
import { HISTORY_PAUSE_MS, loadHistory } from "./chart.js";
import { recoveryPoints } from "./rewind.js";
import { lastBackup, moduleRegion } from "./summary.js";
import { card, copyable, facts, newestFiles, spaceGauge, table, time } from "./widgets.js";

const CHECK_PAUSE_MS = 1000;

/** @param {Api.Module} module */
function fileSystems({ name, directories }) {
  const spaces = getDetails(name).history?.space ?? [];
  const rows = directories.flatMap((path) => {
    const measured = spaces.filter((space) => space.path === path);
    if (measured.length === 0) return [[copyable(path), "–", t("not_measured")]];
    return measured.map((space) => [copyable(path), space.node, spaceGauge(space.free_bytes, space.total_bytes)]);
  });
  return card(t("protected_paths"), table([t("path"), t("node"), t("free_space")], rows));
}

/** @param {Api.Module} module */
function volumes({ name }) {
  const list = getDetails(name).volumes ?? [];
  const row = (/** @type {Api.Volume} */ volume) => [
    h("strong", {}, volume.name),
    [copyable(volume.device), " ", volume.node ? t("on_node", volume) : t("not_attached")],
    `${formatSize(volume.size)}, ${t(volume.thin ? "thin" : "thick")}`,
    [volume.filesystem ?? t("raw"), " ", volume.mount && copyable(volume.mount)],
    volume.free_bytes == null ? "–" : spaceGauge(volume.free_bytes, volume.size),
  ];
  return list.length > 0 && card(t("volumes"), table([t("name"), t("device"), t("size"), t("file_system"), t("free_space")], list.map(row)));
}

/** @param {Api.Module} module */
function backups(module) {
  const backup = findBackupStatus(module);
  const attempt = backup?.last_attempt;
  return card(t("backups"),
    facts(
      [t("last_backup"), lastBackup(module)],
      !!backup?.running && [t("task.running"), [time(backup.running.started), " ", t("on_node", backup.running)]],
      !!attempt?.error && [t("last_failure"), [time(attempt.started), " ", t("on_node", attempt), h("pre", { lang: "en" }, attempt.error)]],
      !!backup?.next && [t("next_backup"), time(backup.next)]),
    hasRole("admin") && h("a", { href: buildLink("module", module.name, "config") }, t("edit_schedule")));
}

/**
 * @param {string} module
 * @param {string} node
 * @param {Api.ConflictCopyInfo} copy
 */
const confirmRemoval = (module, node, { id, time: created }) => confirmAction(
  { title: t("delete_copy"), label: t("delete_permanently"), isDestructive: true },
  h("p", { class: "callout critical" }, t("delete_copy_warning", { node, time: formatTime(created) })),
  async () => {
    const { bytes } = await request("DELETE /modules/{module}/conflicts", { module }, { node, id });
    showToast(t("copy_deleted", { size: formatSize(bytes) }));
  });

/**
 * @param {Api.Module} module
 * @param {Api.ModuleOnNode} member
 */
function conflictCopiesOnNode({ name, conflict_copies }, { node, reachable }) {
  const local = conflict_copies.filter((part) => part.node === node).sort((a, b) => b.time.localeCompare(a.time));
  // The entries with the same ID are the parts of one copy, one for each directory.
  const copies = [...new Set(local.map(({ id }) => id))].map((id) => local.filter((part) => part.id === id));
  const renderPart = (/** @type {Api.ConflictCopyInfo} */ part) => [
    h("p", {}, part.directory && `${part.directory}: `,
      h("strong", {}, t("amount", { files: part.files, size: formatSize(part.bytes) })), ", ", t(part.whole ? "conflict_copies_whole" : "conflict_copies_changed")),
    part.large_files && h("p", { class: "quiet" }, t("conflict_copies_blocks", { files: part.large_files.count, exact: part.large_files.exact })),
    newestFiles(getDetails(name).conflictCopies?.find((other) => other.node === node && other.path === part.path)?.newest_files),
  ];
  const renderCopy = (/** @type {Api.ConflictCopyInfo[]} */ parts) => h("div", { class: "stack" },
    h("p", {}, time(parts[0].time), `: ${parts[0].reason}`),
    parts.map(renderPart),
    h("p", { class: "quiet" }, t("conflict_copies_how", { node }), " ", copyable(`understudy conflicts ${name} export ${parts[0].id} DIR`)),
    reachable && hasRole("admin") && !state.isDisconnected &&
      h("button", { id: `delete-${node}-${parts[0].id}`, class: "danger", onclick: () => confirmRemoval(name, node, parts[0]) }, t("delete_copy")));
  return h("section", { class: "card" }, h("h3", {}, node),
    copies.length > 0 ? copies.map(renderCopy) : h("p", { class: "quiet" }, t(reachable ? "conflict_copies_none" : "unreachable")));
}

/** @param {Api.Module} module */
const conflictCopies = (module) => card(t("conflict_copies"),
  h("p", { class: "quiet" }, t("conflict_copies_meaning")),
  h("div", { class: "columns" }, module.nodes.map((member) => conflictCopiesOnNode(module, member))));

/** @param {string} module */
export function storageTab(module) {
  const loadSpace = async () => {
    getDetails(module).volumes = (await request("GET /modules/{module}/volumes", { module })).volumes;
    await loadHistory(module);
  };
  // Listing the newest files reads the copies, so it is repeated only after a change.
  let listed = "";
  const loadNewestFiles = async () => {
    const status = findModule(module);
    const current = JSON.stringify([status?.conflict_copies, status?.nodes.map(({ reachable }) => reachable)]);
    if (!hasRole("admin") || !status?.conflict_copies.length || current === listed) return;
    getDetails(module).conflictCopies = (await request("GET /modules/{module}/conflicts", { module })).conflict_copies;
    listed = current;
  };
  return [
    withPolling(HISTORY_PAUSE_MS, loadSpace, [moduleRegion(module, fileSystems), moduleRegion(module, volumes)]),
    moduleRegion(module, backups),
    recoveryPoints(module),
    withPolling(CHECK_PAUSE_MS, loadNewestFiles, moduleRegion(module, conflictCopies)),
  ];
}
