-- Replaces the query with which asyncpg looks up an array type, because that query needs array columns.
SELECT a.oid, 'pg_catalog' AS ns, a.typname AS name, a.typtype AS kind, NULL AS basetype,
    a.typelem AS elemtype, e.typdelim::bytea AS elemdelim, NULL AS range_subtype, NULL AS attrtypoids,
    NULL AS attrnames, 0 AS depth, NULL AS basetype_name, e.sql_name AS elemtype_name,
    NULL AS range_subtype_name
FROM pg_type a JOIN pg_type e ON e.oid = a.typelem
WHERE a.oid = ANY ($1::oid[])
