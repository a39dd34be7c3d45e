-- The tables of Postgres' catalog that its clients read, with the columns that they ask for.
-- Most stay empty. `mod.rs` fills pg_class, pg_attribute and pg_type.

CREATE TEMP TABLE pg_namespace (oid INTEGER, nspname TEXT, nspowner INTEGER DEFAULT 10, nspacl);
INSERT INTO pg_namespace (oid, nspname) VALUES (11, 'pg_catalog'), (2200, 'public');

CREATE TEMP TABLE pg_database (
    oid INTEGER DEFAULT 1, datname TEXT DEFAULT 'quorate', datdba INTEGER DEFAULT 10,
    encoding INTEGER DEFAULT 6, datcollate TEXT DEFAULT 'C', datctype TEXT DEFAULT 'C',
    datlocprovider TEXT DEFAULT 'c', datistemplate BOOLEAN DEFAULT 0, datallowconn BOOLEAN DEFAULT 1,
    daticulocale, datacl
);
INSERT INTO pg_database DEFAULT VALUES;

CREATE TEMP TABLE pg_class (
    oid INTEGER, relname TEXT, relnamespace INTEGER DEFAULT 2200, relkind TEXT DEFAULT 'r',
    relowner INTEGER DEFAULT 10, relpersistence TEXT DEFAULT 'p', relreplident TEXT DEFAULT 'd',
    relam INTEGER DEFAULT 0, reloftype INTEGER DEFAULT 0, reltablespace INTEGER DEFAULT 0,
    reltoastrelid INTEGER DEFAULT 0, relchecks INTEGER DEFAULT 0, reltuples REAL DEFAULT -1,
    relhasindex BOOLEAN DEFAULT 0, relhasrules BOOLEAN DEFAULT 0, relhastriggers BOOLEAN DEFAULT 0,
    relhassubclass BOOLEAN DEFAULT 0, relrowsecurity BOOLEAN DEFAULT 0,
    relforcerowsecurity BOOLEAN DEFAULT 0, relispartition BOOLEAN DEFAULT 0,
    relpartbound, reloptions, relacl
);

CREATE TEMP TABLE pg_attribute (
    attrelid INTEGER, attnum INTEGER, attname TEXT, atttypid INTEGER, attnotnull BOOLEAN,
    atttypmod INTEGER DEFAULT -1, attlen INTEGER DEFAULT -1, attcollation INTEGER DEFAULT 0,
    attidentity TEXT DEFAULT '', attgenerated TEXT DEFAULT '', attstorage TEXT DEFAULT 'p',
    attcompression TEXT DEFAULT '', attstattarget INTEGER DEFAULT -1,
    atthasdef BOOLEAN DEFAULT 0, attisdropped BOOLEAN DEFAULT 0
);

CREATE TEMP TABLE pg_type (
    oid INTEGER, typname TEXT, sql_name TEXT, typnamespace INTEGER DEFAULT 11, typtype TEXT DEFAULT 'b',
    typbasetype INTEGER DEFAULT 0, typarray INTEGER DEFAULT 0, typelem INTEGER DEFAULT 0,
    typrelid INTEGER DEFAULT 0, typcollation INTEGER DEFAULT 0, typtypmod INTEGER DEFAULT -1,
    typnotnull BOOLEAN DEFAULT 0, typlen INTEGER DEFAULT -1, typinput TEXT DEFAULT '',
    typdelim TEXT DEFAULT ',', typdefault
);
-- JDBC reads the maximum length of names here.
INSERT INTO pg_type (oid, typname, sql_name, typlen) VALUES (19, 'name', 'name', 129);

CREATE TEMP TABLE pg_settings (name TEXT, setting TEXT);
INSERT INTO pg_settings VALUES ('max_index_keys', '32'), ('default_transaction_isolation', 'read committed');

CREATE TEMP TABLE pg_am (oid, amname);
CREATE TEMP TABLE pg_attrdef (adrelid, adnum, adbin);
CREATE TEMP TABLE pg_collation (oid, collname, collnamespace);
CREATE TEMP TABLE pg_constraint (oid, conname, contype, conrelid, confrelid, contypid, conindid, conkey);
CREATE TEMP TABLE pg_description (objoid, classoid, objsubid, description);
CREATE TEMP TABLE pg_enum (enumtypid, enumlabel, enumsortorder);
CREATE TEMP TABLE pg_sequence (seqrelid, seqstart, seqincrement, seqmin, seqmax, seqcache, seqcycle);
CREATE TEMP TABLE pg_views (schemaname, viewname, viewowner, definition);
CREATE TEMP VIEW pg_tables AS
    SELECT 'public' AS schemaname, relname AS tablename, 'quorate' AS tableowner FROM pg_class;
