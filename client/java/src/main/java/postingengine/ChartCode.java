package postingengine;

/**
 * One account code in the chart of accounts.
 *
 * @param type "asset", "liability", "equity", "income" or "expense". If empty, it is the parent's type, or none.
 * @param normal the side on which the accounts normally have their balance, "debit" or "credit". If empty, the type
 *     determines it.
 * @param parent the code under which reports list this code, or null
 * @param number the account number that people type and see in place of the code, such as "411000", or empty
 * @param closing whether the chains that touch this equity code are closing entries, which income statements leave
 *     out, or null
 */
public record ChartCode(int code, String name, String type, String normal, Integer parent, String number, Boolean closing) {
  /** Creates a code without an account number. */
  public ChartCode(int code, String name, String type, String normal, Integer parent) {
    this(code, name, type, normal, parent, "", null);
  }

  /** Creates a code without a parent, whose type determines its normal side. */
  public ChartCode(int code, String name, String type) {
    this(code, name, type, "", null);
  }

  postingengine.v1.ChartCode encode() {
    postingengine.v1.ChartCode.Builder message = postingengine.v1.ChartCode.newBuilder().setCode(Fields.code(code))
        .setName(Fields.text("name", name)).setType(Fields.text("type", type)).setNormal(Fields.text("normal", normal))
        .setNumber(Fields.text("number", number));
    if (closing != null) {
      message.setClosing(closing);
    }
    return (parent == null ? message : message.setParent(Fields.code(parent))).build();
  }

  static ChartCode decode(postingengine.v1.ChartCode message) {
    return new ChartCode(message.getCode(), message.getName(), message.getType(), message.getNormal(),
        message.hasParent() ? message.getParent() : null, message.getNumber(),
        message.hasClosing() ? message.getClosing() : null);
  }
}
