//! Draws the ratios of a comparison as horizontal bars, grouped by load. All positions are in pixels.

use std::error::Error;
use std::path::Path;

use plotters::coord::Shift;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use crate::Ratio;

const WIDTH: i32 = 800;
const MARGIN: i32 = 20;
/// The names of the loads and the numbers of clients are left of the bars.
const BARS_LEFT: i32 = 250;
/// The longest whisker ends here, before its figure.
const BARS_RIGHT: i32 = 725;
const BARS_TOP: i32 = 70;
const ROW_HEIGHT: i32 = 22;
const GROUP_GAP: i32 = 12;
const FOOTER_HEIGHT: i32 = 36;
/// Plotters scales this to about 14 pixels.
const FONT_SIZE: f64 = 17.0;
const TITLE_FONT_SIZE: f64 = 23.0;

/// Paul Tol's light palette, which suits color-blind readers, and on which black whiskers are visible.
const COLORS: [RGBColor; 7] = [
    RGBColor(119, 170, 221),
    RGBColor(238, 136, 102),
    RGBColor(68, 187, 153),
    RGBColor(238, 221, 136),
    RGBColor(255, 170, 187),
    RGBColor(153, 221, 255),
    RGBColor(187, 204, 51),
];

/// One row of the table.
pub(crate) struct Bar {
    pub(crate) load: &'static str,
    pub(crate) clients: usize,
    pub(crate) ratio: Ratio,
}

/// Writes an SVG file. `other` names what Lograft is compared with.
pub(crate) fn draw(path: &Path, other: &str, bars: &[Bar]) -> Result<(), Box<dyn Error>> {
    let groups: Vec<_> = bars.chunk_by(|bar, next| bar.load == next.load).collect();
    let bottom = BARS_TOP + bars.len() as i32 * ROW_HEIGHT + groups.len() as i32 * GROUP_GAP;
    let size = (WIDTH as u32, (bottom + FOOTER_HEIGHT) as u32);
    let chart = Chart {
        page: SVGBackend::new(path, size).into_drawing_area(),
        max_ratio: bars.iter().map(|bar| bar.ratio.highest).fold(1.0, f64::max),
    };

    chart.page.fill(&WHITE)?;
    let title = format!("Lograft's throughput relative to {other}");
    chart.page.draw_text(&title, &font(TITLE_FONT_SIZE, HPos::Left), (MARGIN, 24))?;
    let legend = "Longer is faster. Bars show the median of the rounds, and whiskers their range.";
    chart.label(legend, HPos::Left, (MARGIN, 48))?;

    let mut y = BARS_TOP + (GROUP_GAP + ROW_HEIGHT) / 2;
    for (group, color) in groups.into_iter().zip(COLORS.into_iter().cycle()) {
        chart.label(group[0].load, HPos::Left, (MARGIN, y))?;
        for bar in group {
            chart.bar(bar, color, y)?;
            y += ROW_HEIGHT;
        }
        y += GROUP_GAP;
    }

    let parity = chart.x(1.0);
    chart.line((parity, BARS_TOP), (parity, bottom))?;
    chart.label(&format!("1.0× = {other}"), HPos::Center, (parity, bottom + 12))?;
    Ok(chart.page.present()?)
}

fn font(size: f64, anchor: HPos) -> TextStyle<'static> {
    TextStyle::from(("sans-serif", size).into_font()).pos(Pos::new(anchor, VPos::Center))
}

struct Chart<'a> {
    page: DrawingArea<SVGBackend<'a>, Shift>,
    /// The ratio at [`BARS_RIGHT`].
    max_ratio: f64,
}

impl Chart<'_> {
    fn x(&self, ratio: f64) -> i32 {
        BARS_LEFT + (ratio / self.max_ratio * f64::from(BARS_RIGHT - BARS_LEFT)).round() as i32
    }

    /// Draws a bar with its whisker and its labels, centered on `y`.
    fn bar(&self, bar: &Bar, color: RGBColor, y: i32) -> Result<(), Box<dyn Error>> {
        let noun = if bar.clients == 1 { "client" } else { "clients" };
        self.label(&format!("{} {noun}", bar.clients), HPos::Right, (BARS_LEFT - 8, y))?;
        let corners = [(BARS_LEFT, y - 8), (self.x(bar.ratio.median), y + 8)];
        self.page.draw(&Rectangle::new(corners, color.filled()))?;

        let left = self.x(bar.ratio.lowest);
        let right = self.x(bar.ratio.highest);
        self.line((left, y), (right, y))?;
        for x in [left, right] {
            self.line((x, y - 4), (x, y + 4))?;
        }

        // The line at 1.0 must not cross the figure of a shorter bar.
        let end = right.max(self.x(1.0));
        self.label(&format!("{:.2}×", bar.ratio.median), HPos::Left, (end + 8, y))
    }

    fn line(&self, from: (i32, i32), to: (i32, i32)) -> Result<(), Box<dyn Error>> {
        Ok(self.page.draw(&PathElement::new([from, to], BLACK))?)
    }

    fn label(&self, text: &str, anchor: HPos, at: (i32, i32)) -> Result<(), Box<dyn Error>> {
        Ok(self.page.draw_text(text, &font(FONT_SIZE, anchor), at)?)
    }
}
