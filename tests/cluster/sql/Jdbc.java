import java.math.BigDecimal;
import java.sql.*;
import java.util.*;

/** Reads the 2,500 users of `postgres.rs` with the PostgreSQL JDBC driver. Arguments: address, password. */
public class Jdbc {
  static void check(ResultSet rows, String column, String expected) throws SQLException {
    List<String> found = new ArrayList<>();
    while (rows.next()) found.add(rows.getString(column));
    if (!String.join(" ", found).equals(expected)) throw new AssertionError(column + ": " + found);
  }

  public static void main(String[] arguments) throws Exception {
    TimeZone.setDefault(TimeZone.getTimeZone("Asia/Kolkata"));
    String url = "jdbc:postgresql://" + arguments[0] + "/quorate";
    try (Connection connection = DriverManager.getConnection(url, "anyuser", arguments[1])) {
      DatabaseMetaData catalog = connection.getMetaData();
      check(catalog.getCatalogs(), "TABLE_CAT", "quorate");
      check(catalog.getSchemas(), "TABLE_SCHEM", "pg_catalog public");
      check(catalog.getTables(null, "public", "use%", new String[] {"TABLE"}), "TABLE_NAME", "users");
      check(catalog.getColumns(null, "public", "users", "a%"), "TYPE_NAME", "int8 bool");
      check(catalog.getColumns(null, null, "users", "made\\_at"), "COLUMN_NAME", "made_at");
      check(catalog.getPrimaryKeys(null, "public", "users"), "COLUMN_NAME", "");
      check(catalog.getImportedKeys(null, "public", "users"), "FK_NAME", "");
      check(catalog.getIndexInfo(null, "public", "users", false, true), "INDEX_NAME", "");
      if (!catalog.getTypeInfo().next() || catalog.getMaxTableNameLength() != 128) throw new AssertionError();

      // Spark asks for a query's types in this way.
      String empty = "SELECT * FROM (SELECT sum(age) + 1 FROM users) s WHERE 1=0";
      int type = connection.prepareStatement(empty).executeQuery().getMetaData().getColumnType(1);
      if (type != Types.BIGINT) throw new AssertionError(type);

      PreparedStatement query = connection.prepareStatement("SELECT key FROM users WHERE admin = ? "
          + "AND score * 2 = ? AND made_at = ? AND made_at::date = ? AND token = ? AND age = ANY (?)");
      // Often enough for the driver to prepare it.
      for (int run = 0; run < 7; run++) {
        query.setBoolean(1, true);
        query.setBigDecimal(2, new BigDecimal("15.0"));
        query.setTimestamp(3, Timestamp.valueOf("2026-03-01 15:37:00"));
        query.setDate(4, java.sql.Date.valueOf("2026-03-01"));
        query.setObject(5, new UUID(0, 7));
        query.setArray(6, connection.createArrayOf("int4", new Integer[] {7, 8}));
        check(query.executeQuery(), "key", "user/0007");
      }
    }
  }
}
