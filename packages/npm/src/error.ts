/** The server could not start, has refused an order, or has ended. */
export class ShoalError extends Error {
  override name = "ShoalError";
}
