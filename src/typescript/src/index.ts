/** A client for sloop over HTTP. The guide is docs/clients/typescript.md in sloop's repository. */

export { Client } from './client.ts'
export type { ChangePage, ChangesOptions, LockOptions } from './client.ts'
export type { Entry, Sibling, WriteResult } from './entry.ts'
export {
  AbortError, CursorExpiredError, LockLostError, PreconditionFailedError, SloopError, UnavailableError,
} from './errors.ts'
export type { Lock } from './lock.ts'
export type {
  AddOptions, CallOptions, Condition, DeleteOptions, FieldTests, GetOptions, ListOptions, Patch, PatchOptions,
  PutOptions, ReadOptions, WriteOptions,
} from './requests.ts'
export type { ClientOptions } from './transport.ts'
