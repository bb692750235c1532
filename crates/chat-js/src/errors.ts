/**
 * The README says what to do about each. `rate_limited` and `unavailable` are retried, and never
 * reach the application.
 */
export type ErrorCode =
  | 'bad_request'
  | 'closed'
  | 'connection_limit'
  | 'logged_out'
  | 'no_history'
  | 'not_authorized'
  | 'not_enabled'
  | 'offline'
  | 'outbox_full'
  | 'quota_exceeded'
  | 'rate_limited'
  | 'storage'
  | 'token'
  | 'too_large'
  | 'unavailable'
  | 'unknown_outcome';

/** The type of every error that the library throws or reports. */
export class ChatError extends Error {
  override readonly name = 'ChatError';

  constructor(
    readonly code: ErrorCode,
    message: string,
    options?: ErrorOptions,
  ) {
    super(message, options);
  }

  toJSON(): { code: ErrorCode; message: string } {
    return { code: this.code, message: this.message };
  }
}

/** Returns a `ChatError` as it is, and wraps any other error. */
export function toChatError(error: unknown, code: ErrorCode, context: string): ChatError {
  if (error instanceof ChatError) return error;
  const message = error instanceof Error ? error.message : String(error);
  return new ChatError(code, `${context}: ${message}`, { cause: error });
}

/** Whether the same request can succeed later on the same connection. */
export const isTemporary = (error: unknown): boolean =>
  error instanceof ChatError && ['rate_limited', 'unavailable'].includes(error.code);

/** Whether the same read may succeed on the next connection. */
export const isInterruption = (error: unknown): boolean =>
  error instanceof ChatError && ['offline', 'closed'].includes(error.code);
