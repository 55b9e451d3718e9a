// The login form.
import { describeError, onSubmit } from "../dialog.js";
import { h, setContent } from "../dom.js";
import { t } from "../i18n.js";
import { logIn } from "../session.js";
import { field, prose } from "./widgets.js";

export function loginScreen() {
  const problem = h("div", { id: "problem", role: "alert" });
  const submit = onSubmit(({ name, password }) => logIn({ name, password }).catch((error) => setContent(problem, describeError(error))));
  return h("form", { class: "card login", onsubmit: submit },
    h("h1", {}, t("login")),
    field(t("name"), { name: "name", autocomplete: "username" }),
    field(t("password"), { name: "password", type: "password", autocomplete: "current-password" }),
    problem,
    h("button", { class: "primary" }, t("login")),
    h("p", { class: "quiet" }, prose(t("first_login"))));
}
