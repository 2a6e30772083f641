"""The table of the tests that are left out, and the features of SQLite, by which the suite selects its tests."""

from fnmatch import fnmatchcase

from sqlalchemy.testing import exclusions
from sqlalchemy.testing.requirements import SuiteRequirements

_SCHEMAS = "needs a second schema, and a handler can't attach a database"
_TEMPORARY = "needs temporary tables, which a handler can't create, because no snapshot would hold them"
_ISOLATION = "sets an isolation level, and a command has only one"

LEFT_OUT = {
    "requires.schemas": _SCHEMAS,
    "ComponentReflectionTest.test_metadata[[]*-True]": _SCHEMAS,
    "ComponentReflectionTestExtra.test_check_constraint_*[[]True*": _SCHEMAS,
    "requires.temporary_tables": _TEMPORARY,
    "requires.temp_table_reflection": _TEMPORARY,
    "requires.autocommit": _ISOLATION,
    "requires.isolation_level": _ISOLATION,
    "requires.regexp_match": "needs the function REGEXP, which a program must create in `configure`",
    "requires.unicode_ddl": "has a foreign key to a column that isn't unique, and commands enforce foreign keys",
}
"""The reason for each requirement of the suite, or pattern of names. A test that shows a fault never belongs here."""

# Where SQLite differs from the suite's defaults. The suite skips the tests of what SQLite lacks, such as sequences.
_SQLITE_HAS = """
    check_constraint_reflection computed_columns computed_columns_reflect_persisted computed_columns_stored
    computed_columns_virtual create_table_as ctes ctes_with_update_delete ctes_with_values date_historic
    datetime_historic datetime_literals dbapi_lastrowid expression_server_defaults
    fk_constraint_option_reflection_ondelete_restrict fk_constraint_option_reflection_onupdate_restrict
    float_or_double_precision_behaves_generically foreign_key_constraint_name_reflection
    foreign_key_constraint_option_reflection_ondelete foreign_key_constraint_option_reflection_onupdate
    index_ddl_if_exists indexes_check_column_order indexes_with_expressions infinity_floats
    inline_check_constraint_reflection json_type legacy_unconditional_json_extract nvarchar_types
    percent_schema_names reflect_table_options reflects_pk_names repeated_column_foreign_keys
    repeated_remote_col_foreign_keys server_defaults supports_bitwise_and supports_bitwise_not supports_bitwise_or
    supports_bitwise_shift table_ddl_if_exists timestamp_microseconds tuple_in update_from views
    window_functions window_range window_range_numeric
"""
_SQLITE_LACKS = """
    implicitly_named_constraints parens_in_union_contained_select_w_limit_offset
    parens_in_union_contained_select_wo_limit_offset
"""


class Requirements(SuiteRequirements):
    """The features that the suite may test."""

    def __init__(self):
        left_out = [entry.removeprefix("requires.") for entry in LEFT_OUT if entry.startswith("requires.")]
        for name in _SQLITE_HAS.split():
            setattr(Requirements, name, property(lambda _: exclusions.open()))
        for name in _SQLITE_LACKS.split() + left_out:
            setattr(Requirements, name, property(lambda _: exclusions.closed()))


def applies(item):
    """Return whether no pattern of the table matches a test."""
    name = f"{item.cls.__name__.partition('_sqlite')[0]}.{item.name}"
    return not any(fnmatchcase(name, entry) for entry in LEFT_OUT)
