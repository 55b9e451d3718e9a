//! The variables of a notification, and their use in `webhook_body`.

/// The names that a notification supplies to a program and to `webhook_body`.
pub const VARIABLES: [&str; 10] = [
    "cluster", "node", "id", "module", "event", "level", "code", "action", "title", "text",
];

/// Replaces each `{name}` in `template` for which `find_value` has a value. A value is not
/// searched for further names.
pub fn substitute(template: &str, mut find_value: impl FnMut(&str) -> Option<String>) -> String {
    let mut pieces = template.split('{');
    let mut body = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        if let Some((name, rest)) = piece.split_once('}')
            && let Some(value) = find_value(name)
        {
            body.extend([value.as_str(), rest]);
        } else {
            body.extend(["{", piece]);
        }
    }
    body
}
