//! Aligns text in columns.

pub(super) fn paint(text: String, colour: Option<&str>) -> String {
    match colour {
        Some(colour) => format!("\x1b[{colour}m{text}\x1b[0m"),
        None => text,
    }
}

/// Aligns `rows` below `headers`. Each row has a colour for its cell in column `coloured`.
pub(super) fn render_table<const N: usize>(
    headers: [&str; N],
    rows: &[([String; N], Option<&str>)],
    coloured: usize,
) -> Vec<String> {
    let header = (headers.map(str::to_owned), None);
    let all = || [&header].into_iter().chain(rows);
    let widths: [usize; N] = std::array::from_fn(|column| {
        all()
            .map(|(cells, _)| cells[column].chars().count())
            .max()
            .unwrap_or(0)
    });
    let render = |(cells, colour): &([String; N], Option<&str>)| {
        let pad = |(column, cell)| {
            let width = if column + 1 == N {
                0
            } else {
                widths[column] + 2
            };
            paint(
                format!("{cell:<width$}"),
                colour.filter(|_| column == coloured),
            )
        };
        String::from_iter(cells.iter().enumerate().map(pad))
            .trim_end()
            .to_owned()
    };
    all().map(render).collect()
}

/// Aligns `rows` below `headers`, without colours.
pub fn render_plain_table<const N: usize>(
    headers: [&str; N],
    rows: impl Iterator<Item = [String; N]>,
) -> Vec<String> {
    render_table(headers, &Vec::from_iter(rows.map(|cells| (cells, None))), 0)
}
