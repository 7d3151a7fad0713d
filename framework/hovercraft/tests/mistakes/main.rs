//! Mistakes in a `#[hovercraft::service]` block give errors that point at the user's line.
//!
//! After changing a message, record the output with `TRYBUILD=overwrite`, and read the difference.

#[test]
#[ignore = "second tier"]
fn mistakes_are_reported_where_they_were_made() {
    trybuild::TestCases::new().compile_fail("tests/mistakes/cases/*.rs");
}
