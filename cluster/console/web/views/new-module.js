// The last steps of the setup: a new module, its initial data, and a test switchover.
import { request } from "../api.js";
import { confirmAction, describeError, onSubmit } from "../dialog.js";
import { byId, h, keyedRegion, region, setContent } from "../dom.js";
import { t, translateCode } from "../i18n.js";
import { isUninitialized } from "../model.js";
import { buildLink } from "../router.js";
import { findModule, listConditions, state } from "../state.js";
import { conditionBanners, needsAttention } from "./conditions.js";
import { members } from "./module.js";
import { confirmProtection, protectionForm, systemForm } from "./protect.js";
import { commandButton, healthSummary, moduleRegion, remedyButton } from "./summary.js";
import { card, field, prose, selectField, setupHeading } from "./widgets.js";

/** The name of the form field for the module's name. Template keys contain no spaces. */
const NAME_FIELD = "module name";

/** @param {Api.FieldFinding} finding */
const renderFinding = ({ severity, node, text }) =>
  h("p", { class: `callout ${{ error: "critical", warning: "warning", note: "" }[severity]}` }, `${t(`severity.${severity}`)}, ${node}: `, prose(text));

/**
 * @param {Api.Template} template
 * @param {Record<string, string>} initial The detected values.
 */
function moduleForm(template, initial = {}) {
  const isDetected = (/** @type {Api.Key} */ key) => key.marker_files.length > 0 || ["node", "nodes"].includes(key.name);
  const isCommon = (/** @type {Api.Key} */ key) => key.required || key.kind === "address" || isDetected(key) || key.name in initial;
  const renderKey = (/** @type {Api.Key} */ key) => h("div", { class: "stack" },
    field(translateCode("template_key.", key.name), {
      name: key.name,
      id: `key-${key.name}`,
      value: initial[key.name],
      required: key.required,
      "aria-describedby": `found-${key.name}`,
      placeholder: isDetected(key) ? t("detected") : key.default || t("example", key),
    }, key.description),
    h("div", { id: `found-${key.name}`, class: "live" }));
  const more = h("details", {}, h("summary", {}, t("more")), h("div", { class: "fields" }, template.keys.filter((key) => !isCommon(key)).map(renderKey)));
  const submit = onSubmit(async ({ [NAME_FIELD]: name, ...fields }, form) => {
    const draft = { name, template: template.name };
    const given = Object.fromEntries(Object.entries(fields).filter(([, value]) => value));
    const { values, findings, services } = await request("POST /modules", {}, { ...draft, values: given, dry_run: true });
    const errors = findings.filter(({ severity }) => severity === "error");
    setContent(byId("findings"), findings.filter(({ key }) => !key).map(renderFinding));
    for (const { name } of template.keys) {
      setContent(byId(`found-${name}`), findings.filter(({ key }) => key === name).map(renderFinding));
      Object.assign(byId(`key-${name}`), { value: values[name] ?? "", ariaInvalid: errors.some(({ key }) => key === name) });
    }
    more.open ||= more.querySelector(".callout") !== null;
    if (errors.length > 0) return [...form.querySelectorAll("input")].find((input) => input.matches("[aria-invalid=true]"))?.focus();
    const units = services.filter(({ node }) => node === state.status?.node).map(({ unit }) => unit);
    if (units.length > 0 && template.proven) {
      const peer = values.nodes.split(",").map((node) => node.trim()).find((node) => node !== state.status?.node);
      return confirmProtection({ units, name, peer, address: values.address, values }, findings.map(renderFinding));
    }
    confirmAction({ title: t("preview"), label: t("create") }, [findings.map(renderFinding), h("p", {}, t("creates", { name }))], async () => {
      await request("POST /modules", {}, { ...draft, values });
      location.hash = buildLink(template.kind === "mirror" ? "setup" : "module", name);
    });
  });
  return h("form", { class: "card", onsubmit: submit },
    h("h2", {}, template.summary),
    !template.proven && h("p", { class: "callout warning" }, t("unproven")),
    h("div", { class: "fields" }, field(t("module_name"), { name: NAME_FIELD, value: template.name }), template.keys.filter(isCommon).map(renderKey)),
    more,
    h("div", { id: "findings", class: "live", role: "alert" }),
    h("button", { class: "primary" }, t("validate")));
}

/**
 * @param {Api.Template[]} templates
 * @param {Api.Application[]} applications
 */
function applicationChooser(templates, applications) {
  const draft = h("div", { class: "region" });
  /** Shows the form of the selected control, in place of any other. */
  const showForm = (/** @type {EventTarget | null} */ control, /** @type {import("../dom.js").Content} */ form) => {
    for (const button of choices) button.ariaPressed = `${button === control}`;
    setContent(draft, form);
    if (control === byId("template")) return;
    Object.assign(byId("template"), { value: "" });
    draft.querySelector("input")?.focus();
  };
  /** @type {(title: string | null, hint: string | null, buildForm: () => import("../dom.js").Content) => HTMLElement} */
  const choice = (title, hint, buildForm) => h("button",
    { class: "choice", "aria-pressed": "false", onclick: (event) => showForm(event.currentTarget, buildForm()) },
    h("strong", {}, title), h("small", {}, hint));
  const choices = applications.map(({ template: name, values, unit, can_be_protected }) => {
    const template = templates.find((one) => one.name === name);
    return choice(name ?? unit, Object.values(values)[0] ?? (name ? unit : t("systemd_service")),
      () => (can_be_protected ? protectionForm({ unit, template }) : template && moduleForm(template, values)));
  });
  choices.push(choice(t("other_service"), t("other_service_hint"), () => protectionForm({})));
  choices.push(choice(t("whole_server"), t("whole_server_hint"), systemForm));
  const selectTemplate = (/** @type {{ target: HTMLSelectElement }} */ { target }) =>
    showForm(target, templates.filter(({ name }) => name === target.value).map((template) => moduleForm(template)));
  return [
    card(t("detected_applications"),
      h("p", { class: "quiet" }, t(applications.length > 0 ? "detected_hint" : "nothing_detected")),
      h("div", { class: "choices", id: "detected" }, choices),
      h("div", { class: "choices" },
        selectField(t("from_template"), { id: "template", onchange: selectTemplate }, [["", "…"], ...templates.map(({ name }) => [name, name])]))),
    draft,
  ];
}

export function newModuleScreen() {
  const content = h("div", { class: "region" }, h("p", { class: "empty" }, t("waiting")));
  // The templates are usable even if the detection fails.
  Promise.all([request("GET /templates"), request("GET /applications").catch(() => null)]).then(
    ([{ templates }, detected]) => setContent(content, applicationChooser(templates, detected?.applications ?? [])),
    (error) => setContent(content, describeError(error)));
  return [setupHeading("module"), content];
}

/** @param {string} name */
export function firstStartScreen(name) {
  /** @type {string | undefined} The primary before the test switchover. */
  let from;
  const findPrimary = () => findModule(name)?.nodes.find((member) => member.state === "PRIM" && member.readiness === "ready")?.node;
  // Warnings that can be acknowledged, such as the first conflict copy, say nothing about the application.
  const hasProblem = () => state.status?.causes.some((cause) => cause.modules.includes(name) && needsAttention(cause) && !cause.can_acknowledge);
  const isProved = () => from && (findPrimary() ?? from) !== from && !hasProblem();
  const renderTest = (/** @type {Api.Module} */ module) => {
    const to = findPrimary();
    if (!to) return null;
    from ??= to;
    if (from === to) {
      const { now, reason_code } = module.can_fail_over;
      return (now || reason_code === "no_quorum") && h("section", { class: "card" }, h("p", {}, t("proof_how")), commandButton(module, "swap", { style: "primary" }));
    }
    if (hasProblem()) {
      const refusesClients = listConditions(name).some(({ code }) => code === "application_unreachable");
      return h("section", { class: "card" }, h("p", {}, t("not_proved", { name, from, to })),
        refusesClients && h("p", {}, t("refused_clients_hint", { to }), " ", h("a", { href: buildLink("module", name, "config") }, t("configuration"))),
        h("div", { class: "row" },
          commandButton(module, "swap", { label: t("switch_to", { node: from }) }),
          h("a", { class: "button", href: buildLink("module", name) }, t("details"))));
    }
    return h("section", { class: "card" },
      h("p", { role: "status" }, h("strong", {}, t("proved", { name, from, to }))),
      h("div", { class: "row" },
        h("a", { class: "button primary", href: buildLink("settings") }, t("create_user")),
        h("a", { class: "button", href: buildLink("module", name) }, t("open_module", { name }))));
  };
  const selectStep = () => {
    const module = findModule(name);
    return !module ? null : isUninitialized(module) ? "side" : "proof";
  };
  return keyedRegion(selectStep, (step) => {
    if (!step) return h("p", { class: "empty" }, t("waiting"));
    return [
      region(() => setupHeading(isProved() ? "done" : step)),
      step === "side"
        ? h("section", { class: "card" }, h("p", {}, t("side_how")),
          moduleRegion(name, (module) => remedyButton(module, "first_start") || healthSummary(module)))
        : [moduleRegion(name, renderTest), moduleRegion(name, healthSummary),
          moduleRegion(name, conditionBanners), card(t("nodes"), moduleRegion(name, members))],
    ];
  });
}
