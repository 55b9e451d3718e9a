//! Reads the commands of the manual, so that tests execute them as they are written.

/// Returns the code blocks that follow `heading` on `page`, each without its language.
pub fn list_code_blocks<'a>(page: &'a str, heading: &str) -> Vec<&'a str> {
    let (_, rest) = page.split_once(&format!("# {heading}\n")).expect(heading);
    let blocks = rest.split("```").skip(1).step_by(2);
    Vec::from_iter(blocks.filter_map(|block| Some(block.split_once('\n')?.1.trim())))
}
