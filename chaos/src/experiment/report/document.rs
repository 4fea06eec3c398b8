//! The parts of a report, as HTML and as Markdown.

const TITLE: &str = "HelixFlow chaos report";
const STYLE: &str = "body{font:15px/1.5 system-ui,sans-serif;max-width:60em;margin:2em auto;padding:0 1em;color:#222}\
    h2{margin-top:2.5em;border-top:1px solid #ccc;padding-top:1em}table{border-collapse:collapse}\
    td,th{padding:.15em 1.5em .15em 0;text-align:left;border-bottom:1px solid #e4e4e4}svg{max-width:100%;height:auto}\
    .good{color:#17692f}.bad{color:#b3261e;font-weight:bold}";

pub(super) enum Block {
    Heading(String),
    Text(String),
    List(Vec<String>),
    /// With links, the first cell of each row leads to the heading of that name.
    Table {
        header: &'static [&'static str],
        rows: Vec<Vec<String>>,
        has_links: bool,
    },
    Plot {
        file: String,
        svg: String,
    },
}

/// Escapes text for HTML and XML, which has no way to write most control characters.
pub(crate) fn escape(text: &str) -> String {
    let text = text.replace(|letter: char| letter.is_control() && letter != '\n', " ");
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

/// One file that needs no other.
pub(super) fn html(blocks: &[Block]) -> String {
    let tag = |name: &str, inner: &str| format!("<{name}>{inner}</{name}>");
    let cell = |text: &str, is_link: bool| match text {
        _ if is_link => format!("<td><a href=\"#{0}\">{0}</a></td>", escape(text)),
        "passed" | "better" => format!("<td class=\"good\">{text}</td>"),
        "FAILED" | "worse" => format!("<td class=\"bad\">{text}</td>"),
        _ => tag("td", &escape(text)),
    };

    let block = |block: &Block| match block {
        Block::Heading(text) => format!("<h2 id=\"{0}\">{0}</h2>", escape(text)),
        Block::Text(text) => tag("p", &escape(text)),
        Block::List(items) => {
            tag("ul", &String::from_iter(items.iter().map(|item| tag("li", &escape(item)))))
        }
        Block::Table { header, rows, has_links } => {
            let cells = |row: &Vec<String>| {
                (0..).zip(row).map(|(at, text)| cell(text, *has_links && at == 0)).collect()
            };
            let header: String = header.iter().map(|title| tag("th", title)).collect();
            let rows = [header].into_iter().chain(rows.iter().map(cells));
            tag("table", &String::from_iter(rows.map(|row| tag("tr", &row))))
        }
        Block::Plot { svg, .. } => svg.clone(),
    };
    let body = Vec::from_iter(blocks.iter().map(block)).join("\n");
    format!(
        "<!doctype html>\n<html lang=\"en\"><meta charset=\"utf-8\"><title>{TITLE}</title><style>{STYLE}</style>\n<h1>{TITLE}</h1>\n{body}\n</html>\n"
    )
}

/// Its plots are files beside it.
pub(super) fn markdown(blocks: &[Block]) -> String {
    let block = |block: &Block| match block {
        Block::Heading(text) => format!("## {text}\n"),
        Block::Text(text) => format!("{text}\n"),
        Block::List(items) => items.iter().map(|item| format!("- {item}\n")).collect(),
        Block::Table { header, rows, has_links } => {
            let mut text = format!("| {} |\n|{}\n", header.join(" | "), "---|".repeat(header.len()));
            for (name, rest) in rows.iter().filter_map(|row| row.split_first()) {
                let name = if *has_links { format!("[{name}](#{name})") } else { name.clone() };
                text += &format!("| {name} | {} |\n", rest.join(" | "));
            }
            text
        }
        Block::Plot { file, .. } => format!("![latency, throughput and temperature over time]({file})\n"),
    };

    format!(
        "# {TITLE}\n\n{}",
        Vec::from_iter(blocks.iter().map(block).filter(|text| !text.is_empty())).join("\n")
    )
}
