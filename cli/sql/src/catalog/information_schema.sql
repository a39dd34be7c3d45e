-- The SQL standard's views of the tables in `tables.sql`.

ATTACH ':memory:' AS information_schema;

CREATE TABLE information_schema.schemata AS
    SELECT 'quorate' AS catalog_name, nspname AS schema_name FROM pg_namespace;

CREATE TABLE information_schema.tables AS
    SELECT 'quorate' AS table_catalog, 'public' AS table_schema, relname AS table_name,
        'BASE TABLE' AS table_type
    FROM pg_class;

CREATE TABLE information_schema.columns AS
    SELECT 'quorate' AS table_catalog, 'public' AS table_schema, relname AS table_name,
        attname AS column_name, +attnum AS ordinal_position, NULL AS column_default,
        iif(attnotnull, 'NO', 'YES') AS is_nullable, sql_name AS data_type, typname AS udt_name,
        NULL AS character_maximum_length, NULL AS numeric_precision, NULL AS numeric_scale
    FROM pg_attribute JOIN pg_class ON pg_class.oid = attrelid JOIN pg_type ON pg_type.oid = atttypid;
