//! What must hold for any bytes that are read as the steps of an aggregation. The fuzz target and a property test both check it.

use super::plan::Plan;
use super::table::{Row, Stage, Table};
use crate::command::search::property::Datum;
use crate::command::search::selection::{Common, Defaults};
use crate::store::budget::Budget;
use crate::store::index::schema::Schema;
use shoal_protocol::resp::OwnedArgs;

/// Nothing panics, and the first stage gives the same rows on one node as on three. Each line of `data` is an argument.
/// Returns whether they make a valid request.
pub fn check_aggregation(data: &[u8]) -> bool {
    let words = "SCHEMA g TAG n NUMERIC t TEXT SORTABLE".split(' ').map(Vec::from).collect();
    let schema = Schema::parse(b"i", words).expect("it is valid");
    let head = ["FT.AGGREGATE", "i", "*"].map(str::as_bytes);
    let args = OwnedArgs::from_iter(head.into_iter().chain(data.split(|byte| *byte == b'\n')));
    let parsed =
        Common::begin(Defaults::default(), args.as_args()).and_then(|common| Plan::parse(common, &schema));
    let Ok(Ok(plan)) = parsed else { return false };
    let documents = || Vec::from_iter((0..30).map(|number| document(number, plan.columns.len())));
    let [mut rows, spread] = [1, 3].map(|nodes| run(&plan.stages[0], documents(), nodes));
    assert_eq!(postcard::to_vec(&rows), postcard::to_vec(&spread));
    for stage in &plan.stages[1..] {
        rows = run(stage, rows, 1);
    }
    for row in rows {
        assert_eq!(row.values.len(), plan.names.len());
        _ = super::expression::all_hold(&plan.last_filters, &row.values, &mut Budget::slice());
    }
    true
}

fn document(number: usize, columns: usize) -> Row {
    let mut row = Row::of_key(number.to_string().as_bytes(), columns);
    for (column, value) in row.values.iter_mut().enumerate() {
        *value = match (number + number * column / 2) % 8 {
            0 => Datum::Missing,
            1 => Datum::Null,
            len @ 2..5 => Datum::Text(b"1\0"[..len - 2].to_vec()),
            _ => Datum::Number((number % 5) as f64),
        };
    }
    row
}

fn run(stage: &Stage, rows: Vec<Row>, nodes: usize) -> Vec<Row> {
    let mut tables = Vec::from_iter((0..nodes).map(|_| Table::default()));
    for (nth, row) in rows.into_iter().enumerate() {
        _ = tables[nth % nodes].offer(stage, row, &mut Budget::slice(), |_, _| Ok(()));
    }
    let mut merged = Table::default();
    for mut table in tables {
        std::iter::from_fn(|| table.take_first())
            .for_each(|row| merged.merge(stage, row, &mut Budget::slice()));
        assert_eq!(table.set_aside(), 0);
    }
    std::iter::from_fn(|| merged.take_first()).map(|row| stage.finish(row)).collect()
}

#[cfg(test)]
mod tests {
    use super::check_aggregation;

    #[test]
    fn any_steps_are_run_or_refused() {
        const STEPS: &str = "LOAD,* LOAD,3,o,AS,c LOAD,1,__key GROUPBY,0 GROUPBY,1,@g,REDUCE,COUNT,0,AS,c GROUPBY,2,@n,@t \
            GROUPBY,1,@t,REDUCE,AVG,1,n,AS,n,REDUCE,MIN,1,@g REDUCE,SUM,1,c SORTBY,3,@n,DESC,@g SORTBY,1,@c,MAX,4 LIMIT,2,5 LIMIT,0,0 \
            LIMIT,18446744073709551615,9 WITHCURSOR,COUNT,2 FILTER FILTER FILTER AS 1";
        const OPERANDS: &str = r#"@n @g @c 1 -2.5e+1 'a' "\"" exists(@t) NULL (@n+1) !@g ( ' @ \ é f("#;
        const OPERATORS: &str = "|| && == != < >= + - / % ^ )";
        let rng = &mut fastrand::Rng::with_seed(1);
        let mut draw = |all: &'static str| rng.choice(Vec::from_iter(all.split(' '))).unwrap();
        let mut valid = 0;
        for round in 0..3000 {
            let step = |_| match draw(STEPS) {
                "FILTER" => format!(
                    "FILTER,{}",
                    [OPERANDS, OPERATORS, OPERANDS, OPERATORS, OPERANDS].map(&mut draw).concat()
                ),
                other => other.into(),
            };
            let steps = Vec::from_iter((0..=round % 4).map(step)).join(",");
            valid += usize::from(check_aggregation(steps.replace(',', "\n").as_bytes()));
        }
        assert!((500..2500).contains(&valid), "{valid}");
    }

    #[test]
    fn a_filter_may_be_long_but_not_deep() {
        let is_valid = |text: String| check_aggregation(format!("FILTER\n{text}").as_bytes());
        assert!(
            is_valid("@n==1||".repeat(10_000) + "0") && is_valid("(".repeat(127) + "1" + &")".repeat(127))
        );
        assert!(!["(", "!", "1^"].into_iter().any(|nested| is_valid(nested.repeat(100_000) + "1")));
        assert!(!is_valid("1+".repeat(1 << 20) + "1"));
    }
}
