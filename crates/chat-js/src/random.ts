import { bytesToHex } from '@noble/hashes/utils';

/** 16 hexadecimal digits, for keys and client ids. `crypto.randomUUID` is missing on pages without HTTPS. */
export const randomName = (): string => bytesToHex(crypto.getRandomValues(new Uint8Array(8)));
